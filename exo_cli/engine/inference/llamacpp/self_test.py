"""The llama.cpp part of `exo doctor --self-test`: the engine runs tiny GGUF models on the CPU and on each GPU.

The CPU's logprobs are the reference. llama.cpp's GPU backends share no kernels with it.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from exo_cli.engine.core.chunks import SampledTokenLogprob, Usage
from exo_cli.engine.core.devices import DeviceReservation, OffloadPlan
from exo_cli.engine.core.engines import ENGINES
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.lib.numerics import RMS, Tolerance, compare
from exo_cli.engine.core.models.gguf_header import card_from_headers
from exo_cli.engine.core.models.gguf_vocabulary import SENTENCEPIECE
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.self_test import (
    CONTEXT_TOKENS,
    MODEL_PREFIX,
    OUTPUT,
    PLAIN_ARCHITECTURE,
    PROMPTS,
    VOCAB_SIZE,
    build_forced_request,
    build_speed_request,
)
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import Engine, EngineConfig, EngineError, GenerationResult, TextDelta, create_engine
from exo_cli.engine.inference.model_files import read_gguf_headers
from exo_cli.engine.system.software.llama_server import choose_build

LIMIT = 0.15
"""The largest RMS logprob error that passes.

Other kernels and coarser rounding cost under 0.03, and a wrong rotation or a lost expert over 0.3. That gap exists only
because no rounding can change these models' choice of experts. With its near ties, a trained mixture reaches 0.5.
"""
MODES: tuple[rpc.SelfTestMode, ...] = ("alone", "batched")
_MAX_PROMPT_TOKENS = 240
"""With its output, the longest request crosses a block of llama.cpp's KV cache, which has 256 positions."""
_HEAD_DIM, _QUERIES_PER_KV_HEAD = 64, 2
_N_EXPERTS, _N_ACTIVE_EXPERTS = 4, 2
MODELS = {"gguf-dense": 0, "gguf-experts": _N_EXPERTS}
"""The number of experts of each model."""

Logprobs = Sequence[SampledTokenLogprob]


class ModelSize(NamedTuple):
    """The dimensions of a synthetic model."""

    n_layers: int
    hidden_size: int
    mlp_size: int


_TINY = ModelSize(2, 256, 256)


def run_trials(folder: Path, devices: Mapping[str, str]) -> Iterator[rpc.SelfTestTrial]:
    """Yield a trial of each test model on the CPU, and then on each GPU, whose logprobs must match the CPU's.

    `devices` maps the ID of each GPU to its name in llama.cpp.
    """
    for model, n_experts in MODELS.items():
        file = folder / f"{MODEL_PREFIX}{model}.gguf"
        write_model(file, n_experts)
        cpu_logprobs: dict[rpc.SelfTestMode, Logprobs] = {}
        for device_id, gpu_name in {"cpu": None, **devices}.items():
            trial: rpc.SelfTestTrial = {
                "nodes": [],
                "device": device_id,
                "model": model,
                "strategy": None,
                "status": "ok",
                "detail": None,
                "errors": {},
                "limit": LIMIT,
                "mlx_lm_tokens_per_second": None,
            }
            is_gpu = bool(gpu_name)
            has_cpu_logprobs = all(mode in cpu_logprobs for mode in MODES)
            if is_gpu and not has_cpu_logprobs:
                trial["status"], trial["detail"] = "skipped", "the CPU gave no reference"
            else:
                try:
                    with load_engine(file, device_id, gpu_name) as engine:
                        # This writes the results into `trial`. On the CPU, it also fills `cpu_logprobs`.
                        _measure(engine, trial, references=cpu_logprobs)
                except EngineError as error:
                    trial["status"], trial["detail"] = "failed", str(error)
            yield trial


def _measure(engine: Engine, trial: rpc.SelfTestTrial, references: dict[rpc.SelfTestMode, Logprobs]) -> None:
    """Record in `trial` the engine's logprob error in each mode, its decode speed, and any failure."""
    for mode in MODES:
        requests = [build_forced_request(prompt[:_MAX_PROMPT_TOKENS], mode) for prompt in PROMPTS[mode]]
        logprobs = list[SampledTokenLogprob]()
        for response, _usage in generate(engine, requests):
            if tuple(entry.token for entry in response) != OUTPUT:
                raise EngineError("wrong logits: the model did not generate the forced tokens")
            logprobs += response
        if mode in references:
            actual_and_expected = map(_align_top_logprobs, logprobs, references[mode])
            rms_error = compare(actual_and_expected, Tolerance(RMS, LIMIT)).error
            trial["errors"][mode] = min(rms_error, 1e9)  # JSON has no infinity.
        else:  # The first device, the CPU, supplies the reference.
            references[mode] = logprobs
    [(_, usage)] = generate(engine, [build_speed_request()])
    decode_seconds = usage.seconds - (usage.first_token_seconds or 0)
    trial["tokens_per_second"] = (usage.tokens - 1) / max(1e-6, decode_seconds)
    if failed_modes := [mode for mode, error in trial["errors"].items() if error > LIMIT]:
        trial["status"], trial["detail"] = "failed", f"wrong logits: {', '.join(failed_modes)}"


def _align_top_logprobs(actual: SampledTokenLogprob, expected: SampledTokenLogprob) -> tuple[list[float], list[float]]:
    """Return the actual and the expected top logprobs, aligned over the union of their tokens."""
    actual_top = {entry.token: entry.logprob for entry in actual.top}
    expected_top = {entry.token: entry.logprob for entry in expected.top}
    tokens = sorted(actual_top.keys() | expected_top.keys())

    def look_up(top: dict[int, float]) -> list[float]:
        lowest = min(top.values(), default=np.nan)  # An upper bound for the tokens that this list lacks.
        return [top.get(token, lowest) for token in tokens]

    return look_up(actual_top), look_up(expected_top)


@contextmanager
def load_engine(file: Path, device_id: str, llamacpp_name: str | None, threads: int = 1) -> Iterator[Engine]:
    """Yield an engine that has the whole model on one device, or on the CPU if `llamacpp_name` is None."""
    card = card_from_headers(file.stem, list(read_gguf_headers(file).values()), path=str(file))
    n_layers = card.n_layers + 1  # llama.cpp counts the output head as a layer.
    device = DeviceReservation(device_id=device_id, memory_bytes=0, n_layers=n_layers, llamacpp_name=llamacpp_name)
    n_slots = len(PROMPTS["batched"])
    # A software GPU takes many minutes to compile the shaders for a large batch.
    batch_tokens = 8 if is_emulated(llamacpp_name) else ENGINES["llamacpp"].gpu_batch_tokens
    shard = Shard(
        runner_id="self-test-0",
        node_id="self-test",
        rank=0,
        world_size=1,
        start_layer=0,
        end_layer=card.n_layers,
        n_layers=card.n_layers,
        devices=(device,) if llamacpp_name else (),
        offload=OffloadPlan(cache_tokens=2 * CONTEXT_TOKENS, n_slots=n_slots, batch_tokens=batch_tokens),
    )
    instance = Instance(
        instance_id="self-test", model_card=card, engine="llamacpp", context_tokens=CONTEXT_TOKENS, shards=(shard,)
    )
    engine = create_engine(EngineConfig(instance, shard, threads=threads, precision="stored", cache_folder=file.parent))
    try:
        engine.load(file, on_progress=lambda _loaded, _total: None, cancelled=lambda: False)
        yield engine
    finally:
        engine.close()


def is_emulated(llamacpp_name: str | None) -> bool:
    """Return whether a device is a GPU that is emulated in software."""
    build = choose_build() if llamacpp_name else None
    return build is not None and any(device.is_software for device in build.devices if device.name == llamacpp_name)


def generate(
    engine: Engine, requests: Sequence[ChatParams], on_text: Callable[[], None] = lambda: None
) -> list[tuple[Logprobs, Usage]]:
    """Run requests concurrently, and return their logprobs and usage in order. Raises EngineError."""
    task_ids = [str(index) for index in range(len(requests))]
    logprobs = {task_id: list[SampledTokenLogprob]() for task_id in task_ids}
    usages = dict[str, Usage]()
    for task_id, request in zip(task_ids, requests, strict=True):
        engine.add_request(task_id, request, cancelled=lambda: False)
    while len(usages) < len(requests):
        for task_id, output in engine.step():
            match output:
                case TextDelta():
                    logprobs[task_id] += output.logprobs
                    on_text()
                case GenerationResult(error=None):
                    usages[task_id] = output.usage
                case GenerationResult():
                    raise EngineError(str(output.error))
                case Exception():
                    raise EngineError(str(output))
                case _:
                    pass
    return [(logprobs[task_id], usages[task_id]) for task_id in task_ids]


def write_model(file: Path, n_experts: int, size: ModelSize = _TINY) -> None:
    """Write a seeded model with 4-bit and 8-bit matrices, whose logits have a standard deviation of about 1."""
    import gguf

    writer = gguf.GGUFWriter(file, PLAIN_ARCHITECTURE)
    rng = np.random.default_rng(0)
    writer.add_block_count(size.n_layers)
    writer.add_context_length(CONTEXT_TOKENS)
    writer.add_embedding_length(size.hidden_size)
    writer.add_feed_forward_length(size.mlp_size)
    writer.add_head_count(size.hidden_size // _HEAD_DIM)
    writer.add_head_count_kv(size.hidden_size // _HEAD_DIM // _QUERIES_PER_KV_HEAD)
    writer.add_layer_norm_rms_eps(1e-5)
    if n_experts:
        writer.add_expert_count(n_experts)
        writer.add_expert_used_count(_N_ACTIVE_EXPERTS)
    _add_vocabulary(writer)
    for name, shape in _list_shapes(n_experts, size):
        # A large matrix repeats a few rows, because quantizing all would take a minute.
        n_repeats = shape[0] // 16 if len(shape) == 2 and shape[0] > VOCAB_SIZE else 1
        weight = rng.standard_normal((shape[0] // n_repeats, *shape[1:]), np.float32)
        if len(shape) == 1:  # A norm.
            writer.add_tensor(f"{name}.weight", 1 + 0.1 * weight)
        elif name.endswith("ffn_gate_inp"):  # The router, which scores expert i by hidden dimension i.
            writer.add_tensor(f"{name}.weight", 0.5 * np.eye(*shape, dtype=np.float32))
        else:
            _shape_random_matrix(name, weight)
            kind = gguf.GGMLQuantizationType.Q4_0 if ".ffn_" in name else gguf.GGMLQuantizationType.Q8_0
            writer.add_tensor(f"{name}.weight", np.tile(gguf.quantize(weight, kind), (n_repeats, 1)), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _shape_random_matrix(name: str, weight: np.ndarray[Any, Any]) -> None:
    """Adapt a standard normal matrix, in place, to the role of the tensor `name`."""
    if name == "token_embd":
        # The router reads the first dimensions. A wide margin there keeps rounding from selecting other experts.
        random_ranks = weight[:, :_N_EXPERTS].argsort()  # A random permutation for each token.
        is_active_expert = random_ranks < _N_ACTIVE_EXPERTS
        weight[:, :_N_EXPERTS] = 8 * is_active_expert
    else:
        # Larger queries sharpen attention. If it were uniform, it would average a wrong key or value away.
        gain = 2 if name.endswith("attn_q") else 1
        weight *= gain / np.sqrt(weight.shape[-1])


def _list_shapes(n_experts: int, size: ModelSize) -> Iterator[tuple[str, tuple[int, ...]]]:
    """Yield the GGUF name and shape of each tensor. With no experts, the feed-forward layers are dense."""
    square = (size.hidden_size, size.hidden_size)
    kv_shape = (size.hidden_size // _QUERIES_PER_KV_HEAD, size.hidden_size)
    yield "token_embd", (VOCAB_SIZE, size.hidden_size)
    yield "output", (VOCAB_SIZE, size.hidden_size)
    yield "output_norm", (size.hidden_size,)
    layer_shapes: dict[str, tuple[int, ...]] = {
        "attn_q": square,
        "attn_k": kv_shape,
        "attn_v": kv_shape,
        "attn_output": square,
        "attn_norm": (size.hidden_size,),
        "ffn_norm": (size.hidden_size,),
    }
    up_shape = (size.mlp_size, size.hidden_size)
    mlp_shapes = {"ffn_gate": up_shape, "ffn_up": up_shape, "ffn_down": up_shape[::-1]}
    if n_experts:
        layer_shapes |= {f"{name}_exps": (n_experts, *shape) for name, shape in mlp_shapes.items()}
        layer_shapes["ffn_gate_inp"] = (n_experts, size.hidden_size)
    else:
        layer_shapes |= mlp_shapes
    for layer in range(size.n_layers):
        for name, shape in layer_shapes.items():
            yield f"blk.{layer}.{name}", shape


def _add_vocabulary(writer: Any) -> None:
    """Add a SentencePiece vocabulary: three special tokens, the bytes, and plain words."""
    from gguf import TokenType

    tokens = {"<unk>": TokenType.UNKNOWN, "<s>": TokenType.CONTROL, "</s>": TokenType.CONTROL}
    tokens |= {f"<0x{byte:02X}>": TokenType.BYTE for byte in range(256)}
    tokens |= {f"t{index}": TokenType.NORMAL for index in range(len(tokens), VOCAB_SIZE)}
    writer.add_tokenizer_model(SENTENCEPIECE)
    writer.add_token_list(list(tokens))
    writer.add_token_types(list(tokens.values()))
    writer.add_token_scores([0.0] * VOCAB_SIZE)
