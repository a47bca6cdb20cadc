"""GPT-2: transformers saves it with a prefix that the published checkpoints lack."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes

FIXES = FamilyFixes(renames={r"^transformer\.": ""})
