"""Muse Glimmer: mlx-lm does not drop the vision encoder as transformers names it."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes

FIXES = FamilyFixes(renames={r"^model\.vision_": None})
