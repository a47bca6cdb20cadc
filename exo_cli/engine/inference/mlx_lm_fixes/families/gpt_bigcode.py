"""StarCoder: mlx-lm always has the exact GELU."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes
from exo_cli.engine.inference.mlx_lm_fixes.layers import fix_approximate_gelu

FIXES = FamilyFixes(fix_layers=fix_approximate_gelu)
