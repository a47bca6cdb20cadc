"""MiMo-V2-Flash: the name of the attention sinks."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes

FIXES = FamilyFixes(renames={r"\.sinks$": ".attention_sink_bias"})
