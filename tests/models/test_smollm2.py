"""SmolLM2 in each supported format, on each engine, on one node and split over two.

The `run` fixture places each case once and records what happened. Each test checks one property of that record.
"""

import math
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import fmean

import mlx.core as mx
import pytest

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.gguf_import.conversion import convert_gguf
from tests.models import reference
from tests.models.conversion import check_perplexity, convert_model
from tests.models.model_cache import REPOS
from tests.models.nodes import is_linux_cpu, track_peak_memory
from tests.support.tiers import sample

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

SYSTEM = "Be helpful."
QUESTION = "What is the capital of France?"
CONTEXT_TOKENS = 256
MIB = 1 << 20

# The tensor type that each GGUF variant is there to test.
TENSOR_TYPES = {
    "F16": "F16",
    "BF16": "BF16",
    "Q8_0": "Q8_0",
    "Q4_0": "Q4_0",
    "Q4_K_M": "Q4_K",
    "Q5_K_M": "Q5_K",
    "Q6_K": "Q6_K",
    "IQ4_XS": "IQ4_XS",
    "split": "Q8_0",
}

# Limits on the mean absolute logprob error, in nats. The first allows for CPUs with AVX-512 BF16, which round
# activations to bfloat16: their error is about 0.01, against 0.001 in float32.
FLOAT32_TOLERANCE, FLOAT_VARIANTS = 0.03, ("F16", "BF16", "published")
# The CPU kernels round the activations of quantized matrices to 8 bits.
INT8_TOLERANCE = 0.15
# llama.cpp rounds activations to 8 or 16 bits, and MLX computes in 16 bits on a GPU.
LOW_PRECISION_TOLERANCE = 0.3


@dataclass(frozen=True)
class Case:
    size: str
    variant: str
    engine: str = "mlx"
    n_nodes: int = 1
    cpu_dtype: str | None = None

    def __str__(self):
        return "-".join(filter(None, (self.size, self.variant, self.engine, f"{self.n_nodes}node", self.cpu_dtype)))


CASES = [
    *(Case("135m", variant, engine) for variant in TENSOR_TYPES for engine in ("mlx", "llamacpp")),
    # Without int8 rounding, the float32 limit checks how each tensor type is read.
    *(Case("135m", variant, cpu_dtype="stored") for variant in TENSOR_TYPES if variant not in FLOAT_VARIANTS),
    Case("135m", "Q4_K_M", n_nodes=2),
    Case("135m", "published", n_nodes=2),
    Case("135m", "converted"),
    *(Case("1.7b", variant, n_nodes=n) for variant in ("Q4_K_M", "published", "converted") for n in (1, 2)),
    Case("1.7b", "Q4_K_M", "llamacpp"),
]
# A Q4_K_M file mixes several tensor types.
LONG_CASES = [Case("135m", "Q4_K_M"), Case("135m", "Q4_K_M", "llamacpp"), Case("135m", "published", n_nodes=2)]
SLOW_CASES = [
    Case("135m", "F16"),
    Case("135m", "split"),
    Case("135m", "split", "llamacpp"),
    Case("135m", "Q4_K_M", cpu_dtype="stored"),
    Case("135m", "Q4_K_M", n_nodes=2),
    Case("135m", "converted"),
]


def mark_tier(case):
    if case in LONG_CASES:
        return case
    return pytest.param(case, marks=pytest.mark.slow if case in SLOW_CASES else pytest.mark.numerics)


@dataclass(frozen=True)
class Run:
    path: Path
    backends: list[str]
    answer: dict
    reserved_bytes: dict[str, int]
    peak_bytes: dict[str, int]
    libraries: list[set[str]]


@pytest.fixture(scope="module", params=list(map(mark_tier, CASES)), ids=str)
def case(request):
    return request.param


@pytest.fixture
def plain_mlx():
    """Run a reference without the patches of earlier tests, and leave the memory that it frees to the runners."""
    cache_limit = mx.set_cache_limit(0)
    with patches.using_originals():
        yield
    mx.set_cache_limit(cache_limit)


@cache
def prepare_gguf(model_cache, size, variant):
    """Return the first file of a GGUF variant, after checking that it contains the tensor type under test."""
    files = model_cache.split_gguf(size) if variant == "split" else [model_cache.gguf(size, variant)]
    assert (len(files) > 1) == (variant == "split")
    # llama-quantize falls back to other types where a row is not a multiple of 256 wide. In the 135M model, only
    # ffn_down can be a K-quant or IQ4_XS.
    assert TENSOR_TYPES[variant] in {tensor.tensor_type.name for tensor in model_cache.tensors(files[-1]).values()}
    return files[0]


def get_nodes(case, get_cluster):
    """exo downloads the small model itself, which covers its own store. It reads the large one from the cache."""
    return get_cluster(case.engine, case.n_nodes, case.cpu_dtype, downloads=case.size == "135m")


def prepare_model(case, model_cache, node):
    """Return the argument for `exo place` and the path that the reference loads."""
    if case.variant in TENSOR_TYPES:
        path = prepare_gguf(model_cache, case.size, case.variant)
        return path, path
    repo, checkpoint = REPOS[case.size], model_cache.checkpoint(case.size)
    return convert_model(node, repo) if case.variant == "converted" else (repo, checkpoint)


@pytest.fixture(scope="module")
def run(case, model_cache, get_cluster):
    nodes = get_nodes(case, get_cluster)
    exo, backends = nodes[0].exo, nodes[0].backends
    model, path = prepare_model(case, model_cache, nodes[0])
    if case.variant == "converted":
        # Nodes transfer only hub downloads to each other.
        for node in nodes[1:]:
            node.exo("models", "import", path, model)
    place = ["place", model, "--engine", case.engine, "--context", CONTEXT_TOKENS, "--min-nodes", case.n_nodes]
    place += ["--nodes", ",".join(node.name for node in nodes)]
    chat = ["chat", "--no-start", "--no-place", "--temperature", 0, "--system", SYSTEM]
    reserved_bytes = {shard["node_id"]: shard["memory_bytes"] for shard in exo(*place, "--dry-run")["shards"]}
    try:
        with track_peak_memory(nodes) as peak_bytes:
            instance = exo(*place, "--timeout", "30m")
            assert (instance["engine"], set(instance["nodes"])) == (case.engine, {node.id for node in nodes})
            answer = exo(*chat, "--max-tokens", 10, "--top-logprobs", 5, QUESTION)
            # The reservation covers a full KV cache, so fill it.
            usage = exo(*chat, "--max-tokens", 2, "--logit-bias", "97=100", " word" * (CONTEXT_TOKENS - 24))["usage"]
            assert usage["prompt_tokens"] > 0.95 * CONTEXT_TOKENS
        libraries = [node.runner_libraries() for node in nodes] if is_linux_cpu(backends) else []
    finally:
        for instance_id in {runner["instance_id"] for runner in exo("runners")}:
            exo("delete", instance_id)
    return Run(path, backends, answer, reserved_bytes, peak_bytes, libraries)


def test_answer_is_correct(run):
    assert "Paris" in run.answer["text"]


@pytest.mark.usefixtures("plain_mlx")
def test_logprobs_match_reference(case, run, model_cache, tmp_path):
    checkpoint = model_cache.checkpoint(case.size)
    prompt = reference.tokenize_chat(checkpoint, SYSTEM, QUESTION)
    assert run.answer["usage"]["prompt_tokens"] == len(prompt)
    steps = run.answer["logprobs"]["content"]
    completion = tuple(step["token_id"] for step in steps)
    cpu_tolerance = FLOAT32_TOLERANCE if case.variant in FLOAT_VARIANTS or case.cpu_dtype else INT8_TOLERANCE
    tolerance = cpu_tolerance if case.engine == "mlx" and is_linux_cpu(run.backends) else LOW_PRECISION_TOLERANCE
    if case.engine == "llamacpp":
        expected = reference.llama_cpp_logprobs(model_cache.program("llama-server"), run.path, prompt, completion)
    elif case.variant in TENSOR_TYPES:
        # Not llama.cpp: its 8-bit activations put it 0.7 nats from the exact result for the 1.7B Q4_K_M file.
        file = model_cache.gguf(case.size, "Q8_0") if case.variant == "split" else run.path
        # Requantizing Q6_K alone costs the 135M model 0.07 nats, which only the int8 limit covers.
        converted = convert_gguf(file, tmp_path / "converted") if case.cpu_dtype else None
        expected = reference.dequantized_logprobs(checkpoint, file, prompt, completion, converted)
    else:
        expected = reference.mlx_lm_logprobs(run.path, prompt, completion)

    error = fmean(
        abs(candidate["logprob"] - row.get(candidate["token_id"], -math.inf))
        for step, row in zip(steps, expected, strict=True)
        for candidate in step["top_logprobs"]
    )
    assert error <= tolerance, run.answer["text"]
    for token, row in zip(completion, expected, strict=True):
        assert row[token] >= max(row.values()) - 2 * tolerance, "not the reference's greedy token, nor a near tie"


def test_peak_memory_is_within_reservation(run):
    if "mlx_cuda" in run.backends:
        pytest.skip("RSS does not measure CUDA device memory")
    usage = [(run.peak_bytes[node_id], reserved) for node_id, reserved in run.reserved_bytes.items()]
    summary = ", ".join(f"{peak // MIB} of {reserved // MIB} MiB" for peak, reserved in usage)
    assert all(0 < peak <= reserved for peak, reserved in usage), summary


def test_runner_uses_tuned_cpu_path(case, run):
    """Without OpenBLAS and the JIT kernels, the mlx engine still answers correctly but is many times slower."""
    if case.engine != "mlx" or not is_linux_cpu(run.backends):
        pytest.skip("the tuned CPU path is for MLX on Linux nodes without a GPU")
    required = ["libopenblas", "libllvmlite"]
    for libraries in run.libraries:
        assert [prefix for prefix in required if not any(name.startswith(prefix) for name in libraries)] == []


@pytest.mark.parametrize("size", sample(["135m", "1.7b"], "135m", rest=pytest.mark.numerics))
def test_4bit_perplexity_is_within_one_percent_of_mlx_lm(size, model_cache, get_cluster, tmp_path):
    case = Case(size, "converted")
    [node] = get_nodes(case, get_cluster)
    if not is_linux_cpu(node.backends):
        pytest.skip("the int8 kernels are for Linux nodes without a GPU")
    _, path = prepare_model(case, model_cache, node)
    check_perplexity(path, tmp_path)
