"""MiniMax-M2: the name that transformers 5 gives the experts."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes

FIXES = FamilyFixes(renames={r"\.mlp\.": ".block_sparse_moe."})
