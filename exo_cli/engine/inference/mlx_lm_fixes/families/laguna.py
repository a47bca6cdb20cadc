"""Laguna: the name of the shared expert."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes

FIXES = FamilyFixes(renames={"shared_experts": "shared_expert"})
