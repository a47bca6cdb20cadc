"""DeepSeek-V3 and Kimi K2: the names under which transformers saves Kimi K2.5 again."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes

FIXES = FamilyFixes(
    renames={r"^language_model\.model\.blocks\.": "language_model.model.layers.", r"^model\.mm_projector": None}
)
