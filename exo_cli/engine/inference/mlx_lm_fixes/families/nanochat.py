"""nanochat: mlx-lm has the names of the original code."""

from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes

FIXES = FamilyFixes(
    renames={
        r"^model\.embed_tokens": "transformer.wte",
        r"^model\.layers": "transformer.h",
        r"self_attn\.([qkv])_proj": r"attn.c_\1",
        r"self_attn\.o_proj": "attn.c_proj",
        r"\.fc1": ".c_fc",
        r"\.fc2": ".c_proj",
    },
)
