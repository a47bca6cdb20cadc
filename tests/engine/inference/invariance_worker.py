"""A pipeline rank: `python -m tests.engine.inference.invariance_worker pipeline RANK ADDRESSES FOLDER...`.

Rank 0 computes the logits of a few sequences in one pass each, unsplit and on one thread. It then computes them again
under random conditions, and prints for each model the conditions that it met and those under which any bit differed.
The environment has the `SEED`, the number of `TRIALS`, the `LENGTH` of the longest sequence, and any `HIDDEN_FEATURES`.
A folder whose name ends in `-kv4` or `-kv8` gets a quantized KV cache.
"""

import itertools
import json
import os
import random
import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import EngineConfig, RunnerOptions
from exo_cli.engine.inference.mlx.disk_cache.coordinator import DiskCoordinator
from exo_cli.engine.inference.mlx.engine import MlxEngine
from exo_cli.engine.inference.mlx.spec_decode.rollback import BatchRunner
from exo_cli.engine.inference.prefixes import MIN_PREFIX_TOKENS
from exo_cli.engine.store.inventory import card_from_folder
from tests.engine.inference.tiny_models import LAYERS
from tests.engine.runner.child_harness import make_instance

_VOCABULARY, _N_SEQUENCES, _DECODED_TOKENS = 256, 3, 20
_CHUNK_LENGTHS = (1, 2, 5, 8, 9, 16, 17, 31, 64, 150)
"""On both sides of each length at which another kernel takes over."""
_SHARED_LAYERS = "num_kv_shared_layers"
_cache_ids = itertools.count(1)


@dataclass
class Sequence:
    tokens: list[int]
    expected: np.ndarray
    position: int = 0
    cache_id: int = 0


class Trial:
    """Takes the sequences through a runner as the scheduler might, and compares every logit that it gets."""

    def __init__(self, runner, rng, references, conditions):
        self.runner, self.rng, self.conditions, self.differences = runner, rng, list(conditions), []
        self.sequences = [Sequence(*reference) for reference in rng.sample(references, len(references))]

    def run(self):
        batch, rows = BatchRunner(self.runner, 0), []
        waiting = list(self.sequences)
        if self.runner.kv_caches.supports_batched_prefill():
            self.prefill_together(waiting[:2])
        while waiting or rows:
            if waiting and (not rows or self.rng.random() < 0.3):
                rows.append(self.prefill(waiting.pop()))
                batch.add(rows[-1].cache_id, 1)
            if len(rows) == 1 and self.rng.random() < 0.7:
                self.verify_draft(batch, rows[0])
            else:
                self.conditions.append(f"batch: {len(rows)}" if len(rows) > 1 else "step")
                logits = batch.decode(mx.array([[row.tokens[row.position]] for row in rows]))()
                for row, each in zip(rows, np.array(logits), strict=True):
                    self.advance(row, 1, [each])
            for index in reversed(range(len(rows))):
                if rows[index].position == len(rows[index].tokens):
                    batch.remove(index, 0)
                    del rows[index]

    def advance(self, sequence, count, logits):
        """Move past `count` positions, of which the last have `logits`."""
        sequence.position += count
        expected = sequence.expected[sequence.position - len(logits) : sequence.position]
        if (actual := np.array(logits)).tobytes() != expected.tobytes():
            error = np.abs(actual - expected).max()
            self.differences.append(f"{error:.2g} before position {sequence.position}, after {self.conditions[-6:]}")

    def make_junk(self, count):
        return self.rng.choices(range(_VOCABULARY), k=count)

    def prefill_together(self, sequences):
        """Prefill the starts of several sequences as one left-padded batch."""
        cache_id, lengths = next(_cache_ids), [self.rng.randint(1, len(each.tokens) // 2) for each in sequences]
        self.conditions.append(f"padding: {lengths}")
        for length in lengths:
            self.runner.fork(cache_id, 0, max(lengths) - length)
        tokens = [[0] * (max(lengths) - n) + each.tokens[:n] for each, n in zip(sequences, lengths, strict=True)]
        logits = np.array(self.runner.prefill(cache_id, mx.array(tokens), True)())
        self.runner.add_to_batch(cache_id, len(sequences), 0)
        for sequence, length, each in zip(sequences, lengths, logits, strict=True):
            self.advance(sequence, length, [each])
            sequence.cache_id = next(_cache_ids)
            self.runner.remove_from_batch(0, sequence.cache_id, 0)

    def prefill(self, sequence):
        if not sequence.cache_id:
            sequence.cache_id = next(_cache_ids)
            self.runner.fork(sequence.cache_id, 0, 0)
        end = len(sequence.tokens) - self.rng.randint(_DECODED_TOKENS // 2, _DECODED_TOKENS)
        while sequence.position < end:
            count = min(self.rng.choice(_CHUNK_LENGTHS), end - sequence.position)
            chunk = mx.array([sequence.tokens[sequence.position : sequence.position + count]])
            self.conditions.append(f"chunk: {count}")
            self.advance(sequence, count, np.array(self.runner.prefill(sequence.cache_id, chunk, True)()))
            for hit in (self.hit_memory, self.hit_disk):
                if self.rng.random() < 0.3:
                    hit(sequence)
        return sequence

    def hit_memory(self, sequence):
        """Continue from the cache of a request that went another way from here."""
        source, checkpoint, sequence.cache_id = sequence.cache_id, next(_cache_ids), next(_cache_ids)
        self.conditions.append("memory")
        if needs_checkpoint := self.runner.kv_caches.needs_checkpoints():
            self.runner.save_checkpoint(checkpoint, source)
        self.runner.prefill(source, mx.array([self.make_junk(self.rng.choice((1, 17)))]), False)
        self.runner.fork(sequence.cache_id, source, sequence.position)
        if needs_checkpoint:
            self.runner.restore_checkpoint(sequence.cache_id, checkpoint)
        self.runner.drop(checkpoint)
        self.runner.drop(source)

    def hit_disk(self, sequence):
        if sequence.position >= MIN_PREFIX_TOKENS:
            disk, prefix = DiskCoordinator(self.runner), sequence.tokens[: sequence.position]
            self.conditions.append("disk")
            disk.save(sequence.cache_id, prefix)
            self.runner.drop(sequence.cache_id)
            sequence.cache_id = next(_cache_ids)
            deadline = time.monotonic() + 60  # Each rank writes in the background.
            while not disk.find_longest(prefix, len(prefix)) and time.monotonic() < deadline:
                time.sleep(0.01)
            assert disk.load(sequence.cache_id, prefix)

    def verify_draft(self, batch, sequence):
        accepted = sequence.tokens[sequence.position :][: self.rng.randint(1, 4)]
        rejected = self.make_junk(self.rng.choice((5, 8)) - len(accepted))
        self.conditions.append(f"draft: {len(accepted)} of {len(accepted + rejected)}")
        logits = np.array(batch.decode(mx.array([accepted + rejected]), len(accepted + rejected) - 1)())
        batch.discard(len(rejected))
        self.advance(sequence, len(accepted), logits[: len(accepted)])


def compute_references(runner, rng, longest):
    references = []
    for length in (longest, *(rng.randint(2 * _DECODED_TOKENS + 2, longest) for _ in range(_N_SEQUENCES - 1))):
        tokens = rng.choices(range(_VOCABULARY), k=length)
        runner.fork(cache_id := next(_cache_ids), 0, 0)
        logits = np.array(runner.compute_logits(runner.prefill_hidden(cache_id, mx.array([tokens]))))
        runner.drop(cache_id)
        assert np.isfinite(logits).all()
        assert logits.std(axis=0).mean() > 0.01
        references.append((tokens, logits))
    return references


def hide_features(names):
    """Make the JIT see a CPU without the features whose names contain any of `names`."""
    from exo_kernels.codegen.jit import host_features, llvm

    features = llvm.get_host_cpu_features()
    features.update({feature: False for feature in features if any(name in feature for name in names)})
    llvm.get_host_cpu_features = lambda: type(features)(features)
    host_features.cache_clear()


def require_capture():
    from exo_cli.engine.inference.mlx.cpu.capture.replay import ModelReplayer

    ModelReplayer._report = lambda _, error, **_options: sys.exit(f"a pass is not captured: {error!r}")


def load(folder, rank, borders, ring=None, addresses=None):
    instance = make_instance("mlx", layers=LAYERS, ranks=len(borders) - 1, borders=borders, transport="tls")
    if kv_bits := folder.name.partition("-kv")[2]:
        card = card_from_folder(folder, "tiny", "folder")
        instance = instance.model_copy(update={"kv_bits": int(kv_bits), "model_card": card})
    prefixes = folder.with_name(f"prefixes-{os.getpid()}-{len(borders)}")
    options = RunnerOptions(folder, prefixes_folder=prefixes, prefixes_bytes=1 << 30)
    engine = MlxEngine(EngineConfig(instance, instance.shards[rank], 1, "auto", *options), "")
    engine._config.resources.ring_key, engine._ring = Secret(bytes(32)), ring
    if addresses and ring is None:
        engine.connect(addresses, rank)
    assert "by the CPU kernels" in engine.load(folder, lambda *_: None, lambda: False).note
    return engine


def run_trials(folder, split, borders, rng):
    from exo_kernels.runtime.thread_pool import pool

    unsplit, met, differences = load(folder, 0, (0, LAYERS))._leader.model_runner, Counter(), []
    pool.set_thread_count(1)
    references = compute_references(unsplit, rng, int(os.environ["LENGTH"]))
    for index in range(int(os.environ["TRIALS"])):
        pool.set_thread_count(threads := rng.choice((2, 3, 5)))
        runner, division = (unsplit, "unsplit") if index % 2 else (split, f"pipeline: {borders}")
        trial = Trial(runner, rng, references, [division, f"threads: {threads}"])
        trial.run()
        met.update(condition.partition(":")[0] for condition in trial.conditions)
        differences += [f"{division}, {threads} threads: {difference}" for difference in trial.differences[:2]]
    split.finish_tasks(1)
    return met, differences


def wait_for_all_ranks(markers, rank):
    """Stay until every rank has the last frame, which is sent in the background."""
    markers[rank].touch()
    deadline = time.monotonic() + 60
    while not all(map(Path.exists, markers)) and time.monotonic() < deadline:
        time.sleep(0.01)


def main(_strategy, rank_arg, addresses_arg, *folders):
    rank, addresses, ring = int(rank_arg), addresses_arg.split(","), None
    hide_features(os.environ.get("HIDDEN_FEATURES", "").split())
    require_capture()
    for folder in map(Path, folders):
        rng = random.Random(f"{folder.name} {os.environ['SEED']}")
        shares_caches = json.loads((folder / "config.json").read_text()).get("text_config", {}).get(_SHARED_LAYERS)
        cuts = range(1, 3 if shares_caches else LAYERS)  # Layers that share a cache must stay on one rank.
        borders = (0, *sorted(rng.sample(cuts, len(addresses) - 1)), LAYERS)
        engine = load(folder, rank, borders, ring, addresses)
        ring = engine._ring
        if rank == 0:
            result = run_trials(folder, engine._leader.model_runner, borders, rng)
            sys.stdout.write(json.dumps([folder.name, result]) + "\n")
        else:
            engine.follow()
    sys.stdout.flush()
    wait_for_all_ranks([Path(folders[0]).with_name(f"done-{address}") for address in addresses], rank)
    os._exit(0)  # Like a runner: nng may abort if it is shut down with open connections.


if __name__ == "__main__":
    main(*sys.argv[1:])
