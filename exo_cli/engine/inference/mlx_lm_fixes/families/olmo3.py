"""OLMo 3: RoPE scaling leaves out the sliding layers."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, RopeQuirks

FIXES = FamilyFixes(rope=RopeQuirks(scales_only_full_attention=True))
