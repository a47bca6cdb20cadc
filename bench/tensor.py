"""Tensor parallelism on two nodes: uneven against even shares with a slow node, and TLS against TCP.

The set-up and its requirements are those of `bench.speed`.
"""

import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from bench.measure import Measurement, median_ratio
from bench.speed import Setup, measure_decode, place, prepare_model, start_cluster, supports_cpu_quota
from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import Machine

MIN_UNEVEN_SPEEDUP, MIN_TLS_RATIO = 1.3, 0.95
ROUNDS, DECODE_TOKENS, PROMPT_WORDS = 9, 32, 300


def place_tensor(machine: Machine, model: Path, **params: object) -> str:
    item = place(machine, model, strategy="tensor", **params)["item"]
    machine.exo("wait", item["instance_id"], seconds=600).ok()
    print(f"tensor: shares {item['shares']}, {'TLS' if item['encrypted'] else 'TCP'}")
    return item["instance_id"]


def measure_prefill(machine: Machine, instance_id: str) -> float:
    """Return prompts per second. Each starts differently, so that no prefix is cached."""
    request = {"messages": [{"role": "user", "content": os.urandom(2).hex() + " word" * PROMPT_WORDS}], "raw": True}
    item = machine.call("chat", model=instance_id, sampling={"max_tokens": 1}, deadline_seconds=120, **request)["item"]
    return 1 / item["usage"]["first_token_seconds"]


def compare(measure: Callable[[str], float], instance_id: str, baseline_id: str, rounds: int) -> float:
    """Alternate between two instances, and return the median ratio of their rates after a warm-up round."""
    samples = [(measure(instance_id), measure(baseline_id)) for _ in range(1 + rounds)]
    return median_ratio(*map(list, zip(*samples[1:], strict=True)))


def compare_shares(model: Path, rounds: int) -> Iterator[Measurement]:
    setup = Setup("slow node", first_node_cpu_share=0.4)
    with tempfile.TemporaryDirectory() as root, start_cluster(Path(root), setup) as (machine, _):
        nodes = ["b", "a"]  # Rank 0 also computes the logits.

        def is_measured() -> bool:
            """`auto` measures the nodes whatever the model's size, but may not wait long enough for the slow one."""
            return "unmeasured_nodes" not in place(machine, model, dry_run=True, strategy="auto")["item"]

        wait_until(is_measured, "the speeds of both nodes", 150)
        fast, slow = place(machine, model, dry_run=True, strategy="tensor", nodes=nodes)["item"]["shares"]
        assert fast > slow, "the slow node was not measured as slower; is the machine idle?"
        uneven, even = (place_tensor(machine, model, nodes=nodes, layers=shares) for shares in (None, [1, 1]))
        ratio = compare(lambda key: measure_decode(machine, key, DECODE_TOKENS), uneven, even, rounds)
        yield Measurement("node at 40% CPU, decode, uneven / even", ratio, MIN_UNEVEN_SPEEDUP)


def compare_transports(model: Path, rounds: int) -> Iterator[Measurement]:
    with tempfile.TemporaryDirectory() as root, start_cluster(Path(root), Setup("equal nodes")) as (machine, _):
        even = {"nodes": ["a", "b"], "layers": [1, 1]}
        tls, tcp = (place_tensor(machine, model, transport=transport, **even) for transport in ("tls", "tcp"))
        ratio = compare(lambda key: measure_decode(machine, key, DECODE_TOKENS), tls, tcp, 2 * rounds)
        yield Measurement("decode, TLS / TCP", ratio, MIN_TLS_RATIO)
        ratio = compare(lambda key: measure_prefill(machine, key), tls, tcp, rounds)
        yield Measurement("prefill, TLS / TCP", ratio, MIN_TLS_RATIO)


def run(rounds: int = ROUNDS) -> Iterator[Measurement]:
    if sys.platform != "linux" or os.geteuid() or not supports_cpu_quota():
        print("tensor: not run, because network namespaces and CPU quotas need Linux and root")
        return
    model = prepare_model()
    yield from compare_shares(model, rounds)
    yield from compare_transports(model, rounds)
