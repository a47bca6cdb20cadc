"""GLM-4.7-Flash: mlx-lm gives the norms inside latent attention another epsilon."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import fix_latent_norms

FIXES = FamilyFixes(fix_layers=fix_latent_norms)
