"""GLM: mlx-lm ignores `partial_rotary_factor`."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, RopeQuirks

FIXES = FamilyFixes(rope=RopeQuirks(default_partial_factor=0.5))
