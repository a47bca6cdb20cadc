"""Which replicas can exchange cached prefixes, how long that takes, and which inherits those of a drained one."""

import math
from collections.abc import Container, Mapping
from typing import NamedTuple

from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.links import best_link
from exo_cli.engine.core.placement.eligibility import find_replacement, is_draining
from exo_cli.engine.core.placement.gguf_drafts import find_draft_head
from exo_cli.engine.core.placement.gguf_memory import GgufMemory
from exo_cli.engine.core.placement.instance_speed import create_speed_model
from exo_cli.engine.core.placement.runtime_memory import RuntimeMemory
from exo_cli.engine.core.placement.workloads import RequestSize
from exo_cli.engine.core.runners import RunnerReady, RunnerRunning
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.tasks import PrefixTransfer
from exo_cli.engine.core.topology import address_host

SETUP_SECONDS = 0.3
"""The handshakes, and tokenizing the prompt on the source."""
_LOOPBACK = "127.0.0.1"
_MAX_SLOWDOWN = 4
_STEP_WAIT_SECONDS = 15.0
"""A busy engine attends to a transfer only between its steps."""
_COPY_BYTES_PER_SECOND = 500e6
"""The rate of copying a cache out of one engine and into the other, besides its time on the link."""


def can_exchange(state: State, source: Instance, target: Instance) -> bool:
    """Return whether two unsplit instances compute the same cache. Their runners also compare the files."""

    def describe_cache(instance: Instance) -> tuple[object, ...]:
        cards = [(card.model_id, card.version) for card in (instance.model_card, instance.adapter) if card]
        # llama.cpp's states include those of a draft head or model.
        is_offloaded = engine_profile(instance.engine).memory == "offload"
        has_draft_state = is_offloaded and instance.effective_draft not in ("none", "lookup")
        runner = state.runners.get(instance.shards[0].runner_id)
        status = runner.status if runner else None
        cache_format = status.cache_format if isinstance(status, RunnerReady | RunnerRunning) else ""
        return instance.engine, cards, instance.kv_bits, cache_format, has_draft_state and instance.effective_draft

    is_unsplit = len(source.shards) == len(target.shards) == 1
    has_cache = engine_profile(source.engine).has_prefix_cache and source.model_card.supports("completion")
    return is_unsplit and has_cache and describe_cache(source) == describe_cache(target)


class TransferLink(NamedTuple):
    """The address at which a source reaches its target, and the rate."""

    host: str
    bytes_per_second: float


def find_transfer_link(state: State, source: Instance, target: Instance) -> TransferLink | None:
    """Return the link between two instances, or None unless it is healthy and its rate is known."""
    [source_id], [target_id] = source.node_ids, target.node_ids
    if edge := best_link(state, source_id, target_id):
        if edge.carries_ring and edge.bytes_per_second and not edge.impairment:
            return TransferLink(address_host(edge.address), edge.bytes_per_second)
        return None
    nodes = [state.nodes.get(source_id), state.nodes.get(target_id)]
    are_on_loopback = all(node and _LOOPBACK in map(address_host, node.facts.addresses) for node in nodes)
    return TransferLink(_LOOPBACK, math.inf) if source_id == target_id or are_on_loopback else None


def estimate_transfer_seconds(state: State, source: Instance, target: Instance, n_tokens: int) -> float:
    """Return the time to copy a prefix, which is infinite without equal caches and a link."""
    if not can_exchange(state, source, target) or (link := find_transfer_link(state, source, target)) is None:
        return math.inf
    card = source.model_card
    if card.gguf_layout and (plan := source.shards[0].offload):
        head = find_draft_head(card, source.effective_draft)
        size_bytes = GgufMemory.for_plan(source, card, plan).sequence_bytes(n_tokens, head)
    else:
        memory = RuntimeMemory(card, n_tokens, on_cpu=source.shards[0].uses_cpu, options=source, fast_kernels=True)
        size_bytes = sum(map(memory.reserved_cache_bytes, memory.layout.layers))
    return SETUP_SECONDS + size_bytes / _COPY_BYTES_PER_SECOND + size_bytes / link.bytes_per_second


def choose_transfer_timeout(plan: PrefixTransfer) -> float:
    """Return how long a request waits for its transfer: never much longer than the prefill that it should spare."""
    return _STEP_WAIT_SECONDS + min(_MAX_SLOWDOWN * plan.seconds, plan.spared_seconds)


def find_successor(state: State, instance: Instance) -> Instance | None:
    """Return the instance to which a draining one should hand its prefixes, if copying them beats prefilling them.

    That is its replacement or, if it gets none as in a rollout, the newest replica.
    """
    if not is_draining(state, instance) or not is_serving(state, instance):
        return None
    replacement = find_replacement(state, instance.instance_id)
    if replacement is None and not instance.is_terminating:
        return None
    candidates = [replacement] if replacement else reversed(state.instances.values())
    typical = RequestSize(new_tokens=instance.context_tokens // 2, output_tokens=0)
    for other in candidates:
        is_available = is_serving(state, other) and not is_draining(state, other) and other.node_ids[0] in state.nodes
        if is_available and can_exchange(state, instance, other):
            prefill_seconds, _ = create_speed_model(state, other).estimate(other.shards, typical)
            if estimate_transfer_seconds(state, instance, other, typical.new_tokens) < prefill_seconds:
                return other
    return None


def find_successor_ids(state: State) -> dict[str, str]:
    """Return the ID of each draining instance's successor, by the draining instance's ID."""
    successor_ids = dict[str, str]()
    for instance_id, instance in state.instances.items():
        if successor := find_successor(state, instance):
            successor_ids[instance_id] = successor.instance_id
    return successor_ids


class HandoffTracker:
    """Decides when a node's draining instances hand over their prefixes."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._started_ids = set[str]()

    def take_due(
        self, state: State, running_ids: Container[str], successor_ids: Mapping[str, str]
    ) -> list[tuple[Instance, Instance]]:
        """Return the source and target of each handoff to start now. `successor_ids` is from `find_successor_ids`.

        A handoff is due whenever a draining instance's last request has ended. `running_ids` still have requests.
        """
        handoffs = dict[str, tuple[Instance, Instance]]()
        for instance_id, successor_id in successor_ids.items():
            instance = state.instances[instance_id]
            if instance.node_ids == (self._node_id,) and instance_id not in running_ids:
                handoffs[instance_id] = instance, state.instances[successor_id]
        due = [handoff for instance_id, handoff in handoffs.items() if instance_id not in self._started_ids]
        self._started_ids = set(handoffs)
        return due
