"""Kimi Linear: the epsilon inside latent attention, and the name of the dense MLPs."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import fix_latent_norms

FIXES = FamilyFixes(fix_layers=fix_latent_norms, renames={r"block_sparse_moe\.(?=\w+_proj\.)": "mlp."})
