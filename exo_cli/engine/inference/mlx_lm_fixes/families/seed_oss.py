"""Seed-OSS: mlx-lm's tied head cannot use a quantized embedding."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import fix_tied_head

FIXES = FamilyFixes(fix_layers=fix_tied_head)
