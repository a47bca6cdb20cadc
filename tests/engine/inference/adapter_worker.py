"""A rank that loads adapters through the engine: `python -m ... STRATEGY RANK ADDRESSES FOLDER...`.

Each folder is named CASE@MODE and holds `base` and `adapter`. Rank 0 prints the logits, or the error, as JSON lines.
"""

import json
import sys
from pathlib import Path

import mlx.core as mx

from exo_cli.engine.core.models.weight_files import get_text_config
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import EngineConfig, EngineError
from exo_cli.engine.inference.fallbacks import clear_fallback, list_fallbacks
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.engine import MlxEngine
from exo_cli.engine.inference.mlx.loading import loader
from exo_cli.engine.inference.mlx.parallel.channels import TlsChannel
from exo_cli.engine.inference.mlx.parallel.ring import Ring
from exo_cli.engine.inference.mlx.parallel.tensor_channel import TensorChannel
from tests.engine.runner.child_harness import make_instance
from tests.oracle import cases

HAS_KERNELS = device.has_cpu_kernels()


def run_case(folder, strategy, rank, size, ring):
    """Modes: `auto` is the default CPU path, `stored` has no graph capture or int8, and `mlx` has no CPU kernels."""
    mode = folder.name.partition("@")[2]
    n_layers = get_text_config(json.loads((folder / "base" / "config.json").read_text()))["num_hidden_layers"]
    instance = make_instance("mlx", layers=n_layers, ranks=size, strategy=strategy, context=64)
    precision = "auto" if mode == "auto" else "stored"
    config = EngineConfig(instance, instance.shards[rank], 1, precision, folder)
    config.resources.adapter_path = folder / "adapter"
    engine = MlxEngine(config, "")
    config.resources.ring_key, engine._ring = Secret(bytes(32)), ring
    assert HAS_KERNELS or device.on_gpu(), "run this with the environment of a runner"
    device.has_cpu_kernels = loader.has_cpu_kernels = lambda: HAS_KERNELS and mode != "mlx"
    engine.load(folder / "base", lambda *_: None, lambda: False)
    if rank > 0:
        return engine._follower.follow()
    runner, rows = engine._leader.model_runner, []
    runner.fork(1, 0, 0)
    for start, end in zip((0, *cases.CHUNK_ENDS), cases.CHUNK_ENDS, strict=False):
        rows.append(runner.prefill(1, mx.array([cases.TOKENS[start:end]]), True)()[0, : cases.N_LOGITS].tolist())
    kinds = [fallback.kind for fallback in list_fallbacks()]
    assert "graph_capture" not in kinds or "matmul_kernels" in kinds, "only the base model's shapes may prevent capture"
    for kind in kinds:
        clear_fallback(kind)
    runner.clear()
    runner.finish_tasks(1)
    return rows


def main(strategy, rank, addresses, *folders):
    rank, addresses = int(rank), addresses.split(",")
    ring = None
    if len(addresses) > 1:
        channel_type = TensorChannel if strategy == "tensor" else TlsChannel
        ring = Ring(addresses, rank, channel=channel_type(addresses, rank, Secret(bytes(32))))
    for folder in map(Path, folders):
        try:
            result = run_case(folder, strategy, rank, len(addresses), ring)
        except EngineError as error:
            result = f"{error.code}: {error}"
        if rank == 0:
            print(json.dumps([folder.name, result]), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
