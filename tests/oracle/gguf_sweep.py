"""Write docs/reference/gguf-families.md, the families that both llama.cpp's converter and mlx-lm know.

Run `python -m tests.oracle.gguf_sweep`. It fails for a family that has neither a case nor a reason.
"""

import re
from collections import defaultdict
from importlib.util import find_spec
from pathlib import Path

from exo_cli.engine.core.models.families import find_family
from exo_cli.engine.core.models.gguf_layer_kinds import FAST_LAYER_KINDS
from tests.oracle import cases, gguf_cases

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "gguf-families.md"
CLASS_NAMES = {
    "bailing_hybrid": "BailingMoeV3",
    "hunyuan": "HunYuanMoEV1",
    "mistral4": "Mistral3",
    "nemotron-nas": "DeciLM",
    "youtu_llm": "Youtu",
}
"""The converter's classes that are named neither after the model type nor as in transformers."""
SAME_FAMILY = {"bailing_moe_v3": "bailing_hybrid", "kimi_vl": "deepseek_v3", "kimi_k25": "deepseek_v3"}
UNVERIFIED = "transformers has it under another name, and exo has not compared the two implementations."
REASONS = {
    "apertus": "The parameters of its activation are metadata, which the importer cannot turn into weights.",
    "bailing_hybrid": "Its delta attention has no mapping yet.",
    "bitnet": "mlx-lm needs its own packing of ternary weights, which the importer does not write.",
    "dbrx": "mlx-lm has a module for each expert, and the file stacks them.",
    "gemma3n": "The file stacks the AltUp projections, and mlx-lm has a module for each.",
    "hunyuan": UNVERIFIED,
    "kimi_linear": "Its delta attention has no mapping yet.",
    "llama4": "The file omits the attention's chunk size and temperature, which a short test cannot check.",
    "mimo_v2_flash": "Its KV heads differ by layer, and its values have their own size. Neither has a mapping yet.",
    "minicpm3": "The importer does not read LongRoPE factors for latent attention.",
    "minimax_m3_vl": "Its block-sparse attention has no mapping yet.",
    "muse_spark": "mlx-lm runs it only on Metal.",
    "olmo": "mlx-lm's implementation needs the ai2-olmo package.",
    "phimoe": "The file omits the threshold of its SparseMixer router.",
    "youtu_llm": UNVERIFIED,
}
NOT_IN_TRANSFORMERS = {
    *("bailing_moe", "deepseek", "deepseek_v41", "internlm2", "kimi_k3", "minicpm", "nanbeige", "nemotron-nas"),
    *("openelm", "plamo", "plamo2", "plamo3", "qwen", "rwkv7", "spark2_5", "step3p5", "talkie"),
}
"""As of transformers 5.24, which has `step3p5` only as a part of `step3p7`."""
NO_REFERENCE = "transformers has no standalone language model of this type to compare with."
TEMPLATE = """# GGUF families

<!-- Written by `python -m tests.oracle.gguf_sweep`; do not edit. -->

llama.cpp's converter and mlx-lm have {n_all} text families in common. transformers lacks {n_lacking} of them, so
{n_comparable} can be compared with it. The mlx engine runs {n_proven} of those from GGUF.
The others run on [llama.cpp](../concepts/llamacpp.md).

## On both engines

For each family, a tiny random model from the converter gives transformers' logits and llama.cpp's tokens.
[Few have run with real weights](testing-status.md).

{proven}

A file stays on llama.cpp if it has a tokenizer, a metadata key or a tensor that its mapping does not cover.
So do the text halves of Qwen-VL models and dense Nemotron-H models.
`exo place FILE --engine mlx --dry-run` names the obstacle.
MLX splits a GGUF model only if its type has a row in the [table of architectures](architectures.md).

A mistral4 file omits the attention temperature. MLX applies transformers' default and llama.cpp applies none, so the
engines differ after the original context length (8,192 tokens in Mistral Small 4).

## Default engine

On a CPU, exo prefers MLX only if every layer of a file is of a kind that it was
measured to run about as fast as llama.cpp, or faster:

{kinds}

Any other file defaults to llama.cpp, such as one with learned positions (gpt2, gpt_bigcode) or with Nemotron's latent
experts. If no node has llama.cpp, it runs on MLX, and `exo place` warns. `--engine` overrides the choice.

## Only on llama.cpp

| Families | Reason |
|---|---|
{rows}
"""


def simplify(name):
    return re.sub(r"ForCausalLM|ForConditionalGeneration|LMHeadModel|[-_]", "", name).lower()


def list_common_families():
    converted = set(map(simplify, gguf_cases.CONVERTER_CLASSES.read_text().split()))
    modules = Path(find_spec("mlx_lm").submodule_search_locations[0], "models").glob("*.py")
    names = [(file.stem, file.stem) for file in modules] + list(CLASS_NAMES.items())
    names += [
        (name, cases.load_cases(name)["base"]["config"]["architectures"][0]) for name in cases.list_architectures()
    ]
    common = (model_type for model_type, class_name in names if simplify(class_name) in converted)
    return {find_family(SAME_FAMILY.get(model_type, model_type)).name for model_type in common}


def find_family_of_case(case):
    """A case is named after its model type, with an optional suffix."""
    model_types = [name for name in cases.list_architectures() if f"{case}_".startswith(f"{name}_")]
    return find_family(max(model_types, key=len, default=case)).name


def render():
    families = list_common_families()
    proven = families & set(map(find_family_of_case, gguf_cases.list_cases()))
    comparable = families - NOT_IN_TRANSFORMERS
    assert not any(find_family(name).is_verified for name in NOT_IN_TRANSFORMERS)
    assert comparable - proven == REASONS.keys(), (comparable - proven) ^ REASONS.keys()
    by_reason = defaultdict(list)
    for name in sorted(families - proven):
        by_reason[REASONS.get(name, NO_REFERENCE)].append(name)
    rows = "\n".join(f"| {', '.join(names)} | {reason} |" for reason, names in by_reason.items())
    counts = {"n_all": len(families), "n_lacking": len(families - comparable), "n_comparable": len(comparable)}
    kinds = ", ".join(FAST_LAYER_KINDS)
    return TEMPLATE.format(kinds=kinds, proven=", ".join(sorted(proven)), n_proven=len(proven), rows=rows, **counts)


if __name__ == "__main__":
    PAGE.write_text(render())
