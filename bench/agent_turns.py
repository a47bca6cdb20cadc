"""Time the cached turns of a long agent conversation on both engines, against `llama-server --jinja`.

The model has two narrow random layers, so one CPU thread runs it at a large GPU's pace, and whatever surrounds the
engine shows. It has Qwen's vocabulary of 151,936 tokens and Qwen3-Coder's template. The conversation has 20 tools and
a call per 500 tokens. Each turn adds a call and a short result. With --hybrid, the first layer is recurrent.
"""

import argparse
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
from gguf import GGMLQuantizationType

from bench.architectures import MODELS_DIR
from bench.gguf_models import post
from bench.measure import Measurement, median_ratio, relative_spread
from bench.servers import EXO, build_llamacpp, count_cpu_seconds, llama_server
from exo_cli.engine.core.models.gguf_header import parse_gguf_metadata
from exo_cli.engine.core.protocol.secret import SECRET_BYTES, Secret
from exo_cli.engine.system.home.cluster_files import write_secret
from tests.e2e.cluster import filter_by_argument
from tests.engine.inference.llamacpp.random_gguf import CACHE_KINDS
from tests.models.nodes import Node
from tests.support.gguf_files import write_gguf

LENGTHS, ENGINES, NODES = (40_000, 100_000), ("llamacpp", "mlx"), ("local", "remote")
ROUTES = {"chat": "/v1/chat/completions", "anthropic": "/v1/messages", "responses": "/v1/responses"}
FIRST_TOKEN_TARGET, NEXT_TOKEN_TARGET = 0.7, 1.05
ROUNDS, TURNS, OUTPUT_TOKENS = 3, 2, 64
LAYERS, WIDTH, HEAD_WIDTH = 2, 256, 64
CALL_TOKENS, RESULT_CHARS, SPARE_TOKENS = 500, 2000, 16_384
BASELINE = "llama-server"
SYSTEM = "You are a coding agent."
SCHEMA = {
    "type": "object",
    "properties": {"path": {"type": "string"}, "limit": {"type": "integer"}},
    "required": ["path"],
}
TOOLS = [{"name": f"read_{index}", "description": "Read a file of the project."} for index in range(20)]
_TEXT_DELTA = re.compile(rb'"(?:content|text|delta)": ?"[^"]')
_OUTPUT_COUNT = re.compile(rb'"(?:completion|output)_tokens": ?(\d+)')
_CACHED_COUNT = re.compile(rb'"(?:cached|cache_read_input)_tokens": ?(\d+)')


class Side(NamedTuple):
    """A server under test. `engine` is the process that runs the model: llama-server, or the mlx engine's runner."""

    url: str
    model: str
    engine: psutil.Process
    others: Sequence[psutil.Process] = ()


class Timing(NamedTuple):
    """One turn. The CPU times are those until the first token."""

    first_token_ms: float
    next_token_ms: float
    engine_cpu_ms: float
    other_cpu_ms: float
    cached_tokens: float


def write_model(n_merges: int | None = None, *, is_hybrid: bool = False) -> Path:
    """Return the model's file, which is written only once. `n_merges` shortens the vocabulary."""
    file = MODELS_DIR.resolve() / f"agent-turns{n_merges or ''}{'-hybrid' * is_hybrid}.gguf"
    if file.exists():
        return file
    script = Path(__file__).parent.parent / "tools" / "llama-server" / "build.py"
    source = Path(subprocess.check_output([sys.executable, script, "--source"], text=True).strip(), "models")
    data = (source / "ggml-vocab-qwen2.gguf").read_bytes()
    arrays = [f"tokenizer.ggml.{name}" for name in ("tokens", "token_type", "merges")]
    metadata = {key: value for key, value in parse_gguf_metadata(data, len(data), arrays).items() if "tokenizer" in key}
    if n_merges:  # The vocabulary has 256 bytes, then the result of each merge, then the special tokens.
        dropped = slice(256 + n_merges, 256 + len(metadata["tokenizer.ggml.merges"]))
        for key, value in metadata.items():
            if key.endswith("_token_id"):
                metadata[key] = value - (dropped.stop - dropped.start)
            elif key.endswith(("tokens", "token_type")):
                metadata[key] = value[: dropped.start] + value[dropped.stop :]
        metadata["tokenizer.ggml.merges"] = metadata["tokenizer.ggml.merges"][:n_merges]
    metadata["tokenizer.chat_template"] = (source / "templates" / "Qwen3-Coder.jinja").read_text()
    keys = {
        "block_count": LAYERS,
        "context_length": 1 << 18,
        "embedding_length": WIDTH,
        "feed_forward_length": WIDTH,
        "attention.head_count": 1,
        "attention.head_count_kv": 1,
        "attention.key_length": HEAD_WIDTH,
        "attention.value_length": HEAD_WIDTH,
        "attention.layer_norm_rms_epsilon": 1e-6,
        "rope.freq_base": 1e6,
    }
    architecture = "qwen3"
    if is_hybrid:
        architecture, _, _, recurrent_keys = CACHE_KINDS["recurrent"]
        keys |= recurrent_keys
    metadata |= {f"{architecture}.{key}": value for key, value in keys.items()}
    rng = np.random.default_rng(0)

    def create_matrix(n_rows: int, step: float = 0.002) -> tuple[np.ndarray, GGMLQuantizationType]:
        blocks = rng.integers(0, 256, (n_rows, 144), np.uint8)  # A row is one block.
        blocks[:, :16] = np.frombuffer(np.float16([step, 7.5 * step]).tobytes() + bytes([1] * 8 + [0x11] * 4), np.uint8)
        return blocks, GGMLQuantizationType.Q4_K

    tokens = metadata["tokenizer.ggml.tokens"]
    head, head_type = create_matrix(len(tokens), 0.08)  # Large weights give a peaked distribution, as real models have.
    head[[not re.fullmatch("Ġ[a-z]+", token) for token in tokens]] = 0  # The model writes only words, and never ends.
    norm = np.ones(WIDTH, np.float32)
    tensors = {"token_embd": create_matrix(len(tokens), 0.2), "output": (head, head_type), "output_norm": norm}
    for layer in range(LAYERS):
        block = {"attn_norm": norm, "ffn_norm": norm}
        block |= {f"attn_{name}_norm": norm[:HEAD_WIDTH] for name in "qk"}
        block |= {f"attn_{name}": create_matrix(HEAD_WIDTH) for name in "qkv"}
        block |= {f"ffn_{name}": create_matrix(WIDTH) for name in ("gate", "up", "down")}
        block["attn_output"] = rng.normal(0, 0.02, (WIDTH, HEAD_WIDTH)).astype(np.float32)
        if is_hybrid:
            block["post_attention_norm"] = block.pop("ffn_norm")
            block["attn_q"] = create_matrix(2 * HEAD_WIDTH)  # It has a gate too.
        tensors |= {f"blk.{layer}.{name}": tensor for name, tensor in block.items()}
    file.parent.mkdir(parents=True, exist_ok=True)
    weights = {f"{name}.weight": tensor for name, tensor in tensors.items()}
    if is_hybrid:
        for name in ("q", "k", "v", "q_norm", "k_norm"):
            del weights[f"blk.0.attn_{name}.weight"]
        rows = {"attn_qkv": 3 * HEAD_WIDTH, "attn_gate": HEAD_WIDTH, "ssm_alpha": 2, "ssm_beta": 2}
        weights |= {f"blk.0.{name}.weight": create_matrix(n_rows) for name, n_rows in rows.items()}
        weights |= {
            "blk.0.ssm_out.weight": weights.pop("blk.0.attn_output.weight"),
            "blk.0.ssm_conv1d.weight": rng.normal(0, 0.5, (3 * HEAD_WIDTH, 4)).astype(np.float32),
            "blk.0.ssm_norm.weight": norm[: HEAD_WIDTH // 2],
            "blk.0.ssm_a": -0.1 * norm[:2],
            "blk.0.ssm_dt.bias": norm[:2],
        }
    return write_gguf(file.with_suffix(".partial"), architecture, metadata, weights).rename(file)


def read_results(n_tokens: int) -> list[str]:
    """Return tool results from the standard library's source, for a conversation of about `n_tokens`."""
    text = "".join(file.read_text() for file in sorted(Path(argparse.__file__).parent.glob("[a-i]*.py")))
    return [text[index * RESULT_CHARS : (index + 1) * RESULT_CHARS] for index in range(n_tokens // CALL_TOKENS)]


def build_request(route: str, results: Sequence[str]) -> dict[str, Any]:
    """Return the conversation in a route's format. All routes render to the same prompt, and so share one prefill."""
    messages: list[dict[str, Any]] = [{"role": "user", "content": "Find the bug."}]
    for index, result in enumerate(results):
        call_id, arguments = f"call_{index}", {"path": f"{index}.py"}
        function = {"name": "read_0", "arguments": json.dumps(arguments)}
        if route == "chat":
            call = {"id": call_id, "type": "function", "function": function}
            messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
            messages.append({"role": "tool", "tool_call_id": call_id, "content": result})
        elif route == "anthropic":
            call = {"type": "tool_use", "id": call_id, "name": "read_0", "input": arguments}
            output = {"type": "tool_result", "tool_use_id": call_id, "content": result}
            messages += [{"role": "assistant", "content": [call]}, {"role": "user", "content": [output]}]
        else:
            messages.append({"type": "function_call", "call_id": call_id, **function})
            messages.append({"type": "function_call_output", "call_id": call_id, "output": result})
    if route == "chat":
        return {
            "messages": [{"role": "system", "content": SYSTEM}, *messages],
            "tools": [{"type": "function", "function": {**tool, "parameters": SCHEMA}} for tool in TOOLS],
            "max_tokens": OUTPUT_TOKENS,
            "stream_options": {"include_usage": True},
        }
    if route == "anthropic":
        tools = [{**tool, "input_schema": SCHEMA} for tool in TOOLS]
        return {"system": SYSTEM, "messages": messages, "tools": tools, "max_tokens": OUTPUT_TOKENS}
    tools = [{"type": "function", **tool, "parameters": SCHEMA, "strict": False} for tool in TOOLS]
    return {"instructions": SYSTEM, "input": messages, "tools": tools, "max_output_tokens": OUTPUT_TOKENS}


def time_turn(side: Side, route: str, results: Sequence[str]) -> Timing:
    def read_clocks() -> np.ndarray:
        return 1000 * np.array([time.perf_counter(), count_cpu_seconds([side.engine]), count_cpu_seconds(side.others)])

    body = build_request(route, results)
    body |= {"model": side.model, "stream": True, "temperature": 0.7, "top_p": 0.8, "top_k": 20}
    start = read_clocks()
    with post(side.url + ROUTES[route], body) as response:
        events = b""
        for line in response:
            events += line
            if _TEXT_DELTA.search(line):
                break
        first_token_ms, engine_cpu_ms, other_cpu_ms = read_clocks() - start
        events += response.read()
    total_ms, _, _ = read_clocks() - start
    assert OUTPUT_TOKENS in map(int, _OUTPUT_COUNT.findall(events)), events[-1000:]
    next_token_ms = (total_ms - first_token_ms) / (OUTPUT_TOKENS - 1)
    cached_tokens = max(map(int, _CACHED_COUNT.findall(events)), default=0)
    return Timing(first_token_ms, next_token_ms, engine_cpu_ms, other_cpu_ms, cached_tokens)


def time_round(side: Side, route: str, history: Sequence[str]) -> Timing:
    """Fill the cache with `history`, and return the mean of the turns that follow it."""
    results = list(history)
    time_turn(side, route, results)
    turns = []
    for _ in range(TURNS):
        results.append(f"No file matches {os.urandom(4).hex()}.")
        turns.append(time_turn(side, route, results))
    return Timing(*np.mean(turns, axis=0).tolist())


def start_exo(
    stack: ExitStack, file: Path, program: Path, engine: str, entry_nodes: Sequence[str], *options: object
) -> dict[str, Side]:
    """Place the model on the `local` node. The `remote` node holds nothing, and forwards its requests."""
    secret, nodes, sides = Secret(os.urandom(SECRET_BYTES)), list[Node](), {}
    for name in NODES if "remote" in entry_nodes else ["local"]:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        write_secret(home / "exo" / "data" / "secret", secret)
        env = {"EXO_SKIP_SPEED_PROBE": "1"}  # The planner has no choice to make.
        node = stack.enter_context(Node(EXO, home, env, *nodes, options=("--llama-server", program)))
        nodes.append(node)
        if name == "local":
            model = node.exo("place", file, "--engine", engine, "--timeout", "10m", *options)["model"]
            children = node.process.children(recursive=True)
            candidates = filter_by_argument(children, "--kv-unified") or children
            engine_process = max(candidates, key=lambda process: process.memory_info().rss)
            children.remove(engine_process)
        node.exo("wait", f"node/{nodes[0].name}", "--timeout", "2m")
        if name in entry_nodes:
            earlier = set(psutil.Process().children())
            url = stack.enter_context(node.serve())
            others = [*children, *(each.process for each in nodes), *set(psutil.Process().children()) - earlier]
            sides[f"{engine}, {name}"] = Side(url, model, engine_process, others)
    return sides


def compare(label: str, rounds: Sequence[Timing], baseline: Sequence[Timing]) -> Iterator[Measurement]:
    median = Timing(*map(statistics.median, zip(*rounds, strict=True)))
    yield Measurement(f"{label}: cached", median.cached_tokens, unit="tokens")
    for name, field, target in (
        ("first token", "first_token_ms", FIRST_TOKEN_TARGET),
        ("next token", "next_token_ms", NEXT_TOKEN_TARGET),
    ):
        yield Measurement(f"  {name}", getattr(median, field), unit="ms")
        if rounds is not baseline:
            ours, theirs = ([getattr(timing, field) for timing in side] for side in (rounds, baseline))
            ratio, spread = median_ratio(ours, theirs), relative_spread(theirs)
            yield Measurement(f"  {name} / {BASELINE}", ratio, target, at_least=False, spread=spread)
    yield Measurement("  CPU until the first token, engine", median.engine_cpu_ms, unit="ms")
    if rounds is not baseline:
        yield Measurement("  CPU until the first token, rest of exo", median.other_cpu_ms, unit="ms")


def run(
    tokens: Sequence[int] = LENGTHS,
    engines: Sequence[str] = ENGINES,
    routes: Sequence[str] = tuple(ROUTES),
    nodes: Sequence[str] = NODES,
    rounds: int = ROUNDS,
    hybrid: bool = False,
) -> Iterator[Measurement]:
    program, file = build_llamacpp("llama-server"), write_model(is_hybrid=hybrid)
    context = max(tokens) + SPARE_TOKENS
    with ExitStack() as stack:
        server = stack.enter_context(llama_server(program, file, "--ctx-size", context, "--threads", 1, "--jinja"))
        sides = {BASELINE: Side(server.url, server.model, *server.processes)}
        for engine in engines:
            sides |= start_exo(stack, file, program, engine, nodes, "--context", context, "--cpu-threads", 1)
        for n_tokens, route in product(sorted(tokens), routes):
            history = read_results(n_tokens)
            timings = {name: list[Timing]() for name in sides}
            for index in range(rounds):
                for name in reversed(sides) if index % 2 else sides:
                    timings[name].append(time_round(sides[name], route, history))
            for name in sides:
                yield from compare(f"{n_tokens:,}, {route}, {name}", timings[name], timings[BASELINE])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.agent_turns", description=__doc__)
    parser.add_argument("--tokens", nargs="+", type=int, default=LENGTHS, metavar="N", help="conversation lengths")
    parser.add_argument("--engines", nargs="+", choices=ENGINES, default=ENGINES)
    parser.add_argument("--routes", nargs="+", choices=ROUTES, default=tuple(ROUTES))
    parser.add_argument("--nodes", nargs="+", choices=NODES, default=NODES, help="ask the model's node, or another")
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=ROUNDS, metavar="N")
    parser.add_argument("--hybrid", action="store_true", help="make the model's first layer recurrent")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the nodes too, which are daemons.
    for row in run(**vars(parser.parse_args())):
        print(f"{row.what:48} {row.value:10,.2f} {row.unit:6} {row.verdict}", flush=True)


if __name__ == "__main__":
    main()
