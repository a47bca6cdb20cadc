"""A tensor-parallel rank: `python -m tests.engine.inference.prefix_worker tensor RANK ADDRESSES FOLDER`.

It loads the model once for each pair of shares in `RUNS`, and saves prefixes beside the model, as all ranks do.
For each run, rank 0 prints how many tokens of `PROMPT` it restored, and the logits of the last one.
"""

import json
import sys
from pathlib import Path

import mlx.core as mx

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import EngineConfig, RunnerOptions
from exo_cli.engine.inference.mlx.disk_cache.coordinator import DiskCoordinator
from exo_cli.engine.inference.mlx.engine import MlxEngine
from tests.engine.inference.tiny_models import LAYERS
from tests.engine.runner.child_harness import make_instance

PROMPT = list(range(40, 80))
RUNS = {"equal": (1, 1), "equal again": (1, 1), "unequal": (3, 1), "unequal again": (3, 1)}
_CACHE_ID = 1


def run_prompt(runner):
    disk, prefix = DiskCoordinator(runner), PROMPT[:-1]
    if n_restored := disk.find_longest(prefix, len(prefix)):
        assert disk.load(_CACHE_ID, prefix)
    else:
        runner.fork(_CACHE_ID, 0, 0)
        runner.prefill(_CACHE_ID, mx.array([prefix]), False)
        disk.save(_CACHE_ID, prefix)
    return n_restored, runner.prefill(_CACHE_ID, mx.array([PROMPT[-1:]]), True)()[0].tolist()


def main(strategy, rank_arg, addresses, folder_arg):
    rank, folder, ring = int(rank_arg), Path(folder_arg), None
    options = RunnerOptions(folder, prefixes_folder=folder.with_name("prefixes"), prefixes_bytes=1 << 30)
    for name, shares in RUNS.items():
        instance = make_instance("mlx", layers=LAYERS, ranks=2, strategy=strategy, transport="tls", shares=shares)
        engine = MlxEngine(EngineConfig(instance, instance.shards[rank], 1, "stored", *options), "")
        engine._config.resources.ring_key = Secret(bytes(32))
        if ring is None:
            engine.connect(addresses.split(","), rank)
        ring = engine._ring = ring or engine._ring
        engine.load(folder, lambda *_: None, lambda: False)
        if rank == 0:
            runner = engine._leader.model_runner
            sys.stdout.write(json.dumps([name, run_prompt(runner)]) + "\n")
            runner.finish_tasks(1)
        else:
            runner = engine._follower
            engine.follow()
        runner.rank_cache.files.flush(60)


if __name__ == "__main__":
    main(*sys.argv[1:])
