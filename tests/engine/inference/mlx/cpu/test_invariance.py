"""On the default CPU path, a position's logits have the same bits however they were reached."""

import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_kernels.codegen.dot_products import INSTRUCTION_SETS
from exo_kernels.codegen.jit import host_features
from tests.engine.inference.invariance import assert_invariant
from tests.support.tiny_architectures import ALL_CONFIGS, write_tiny_model

pytestmark = pytest.mark.timeout(1800)

WIDE = {"hidden_size": 512, "intermediate_size": 512, "num_attention_heads": 8}
"""Large matrices and experts become panels, while the others stay in rows."""
KINDS = {
    "dense": ("llama", {"head_dim": 64}),
    "moe": ("qwen3_moe", {"moe_intermediate_size": 128}),
    "window": ("gpt_oss", {"intermediate_size": 128, "sliding_window": 140}),
    "hybrid": ("qwen3_5", {}),
    "latent": ("glm4_moe_lite", {"num_key_value_heads": 8, "kv_lora_rank": 128, "qk_nope_head_dim": 128}),
}


def list_hidden_features():
    """For each x86 instruction set of this CPU but the best, return the features to hide in order to select it."""
    available = [isa for isa in INSTRUCTION_SETS if not isa.is_arm and host_features().issuperset(isa.features)]
    hidden = []
    for isa in available[1:]:
        unused = {"avx512bf16", "avx512vnni", "avxvnni"} - set(isa.features)
        hidden.append(" ".join(sorted(unused if isa.lanes == 16 else {*unused, "avx512", "avx10", "evex512"})))
    return hidden


def write_model(root, kind, bits, kv_bits=None):
    name, sizes = KINDS[kind]
    suffix, head = (f"-kv{kv_bits}", {"head_dim": 32}) if kv_bits else ("", {})
    options = {"quantized": bits < 16, "bits": bits, "group_size": 64, "dtype": "bfloat16"}
    return write_tiny_model(root / f"{kind}-{bits}{suffix}", name, **options, **WIDE | head | sizes)


@pytest.mark.long
def test_a_sample_of_models(tmp_path):
    models = ("window", 4, 4), ("hybrid", 8), ("latent", 16)
    assert_invariant([write_model(tmp_path, *model) for model in models], tmp_path)


@pytest.mark.numerics
@pytest.mark.parametrize("hidden", ["", *list_hidden_features()])
@pytest.mark.parametrize("kv_bits", [4, 8])
def test_quantized_caches(tmp_path, kv_bits, hidden):
    folders = [write_model(tmp_path, kind, 4, kv_bits) for kind in ("dense", "window", "hybrid")]
    assert_invariant(folders, tmp_path, seed=2, trials=4, hidden=hidden)


@pytest.mark.numerics
@pytest.mark.parametrize("hidden", ["", *list_hidden_features()])
@pytest.mark.parametrize("bits", [4, 8, 16])
def test_every_width_and_instruction_set(tmp_path, bits, hidden):
    folders = [write_model(tmp_path, kind, bits) for kind in KINDS]
    assert_invariant(folders, tmp_path, seed=1, ranks=3, trials=4, hidden=hidden)


@pytest.mark.numerics
def test_every_architecture(tmp_path):
    names = sorted(ALL_CONFIGS)
    folders = [write_tiny_model(tmp_path / name, name, quantized=True, dtype="bfloat16") for name in names]
    assert_invariant(folders, tmp_path)
