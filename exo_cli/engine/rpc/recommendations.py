"""Choose a catalog model for each purpose, by planning the placement that its command would request."""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import permutations, product
from typing import NamedTuple

from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.models.capabilities import Capability
from exo_cli.engine.core.models.families import find_family
from exo_cli.engine.core.placement import Plan, without_instances
from exo_cli.engine.core.placement.capability_match import served_capabilities
from exo_cli.engine.core.placement.common_scale import MIN_SPEED_RATIO
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.other_programs import can_overcommit, describe_other_programs, without_other_programs
from exo_cli.engine.core.placement.plan import compare_plans
from exo_cli.engine.core.placement.second_machine import compare_second_machine
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler.placement_advice import assume_gpu_builds
from exo_cli.engine.core.scheduler.placement_request import plan_request
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.core.topology import Edge, edge_key
from exo_cli.engine.rpc.catalog_names import build_default_command, build_entry_request
from exo_cli.engine.store.catalogue import CatalogEntry, load_catalog, needs_newer_llamacpp
from exo_cli.engine.system.gpu.idle_gpus import advise, may_be_slow

LAUNCH_CONTEXT_TOKENS, MIN_AGENT_CONTEXT_TOKENS = 65_536, 40_960
"""What `exo launch` asks for by default, and the least with which all of its agents work."""
_MIN_CHAT_CONTEXT_TOKENS = 8192
_SMALL_MODEL_BYTES = 4 << 30
"""Below this size, answers get worse so quickly that a slower model is the better choice."""
_QUICK_RATIO = 3
"""A model that is this much faster than a better one is an alternative to it."""
_SECOND_NODE_ID = "another-machine"
_GIGABIT_LINK = Edge(source="a", sink="b", address="lan:1", rtt_seconds=5e-4, bytes_per_second=117_000_000)


class _Options(NamedTuple):
    context_tokens: int | None = None
    kv_bits: int | None = None


class _Choice(NamedTuple):
    item: rpc.Recommendation
    plan: Plan


class _Purpose(NamedTuple):
    """What a purpose needs, its command, and the models and options to try for it, best first.

    A model is fast enough if a request takes up to `max_seconds`, which is about 12 tokens per second on a Mac.
    A small model may take `max_small_seconds`, which is about 5 on a CPU. A model that takes more than
    `max_short_seconds` yields to a quick alternative.
    """

    capability: Capability
    command: str
    candidates: tuple[tuple[str, _Options], ...]
    min_context_tokens: int = _MIN_CHAT_CONTEXT_TOKENS
    max_seconds: float = 30
    max_small_seconds: float = 90
    max_short_seconds: float = 30


# Each order prefers newer and larger models. It is a judgement, not a measurement.
_GENERAL_MODELS = (
    "qwen3.8-27b", "qwen4-35b-a3b", "qwen3.6-35b-a3b", "gemma4-26b-a4b", "qwen3.5-9b", "qwen3.5-4b", "qwen3.5-2b",
    "qwen3.5-0.8b",
)  # fmt: skip
_AGENT_MODELS = (
    "glm5.1", "minimax-m2.7", "qwen3.8-27b", "qwen4-35b-a3b", "qwen3.6-35b-a3b", "gpt-oss-20b", "qwen3.5-9b",
    "qwen3.5-4b",
)  # fmt: skip
_DEFAULT = [_Options()]
_ROOMY = [_Options(LAUNCH_CONTEXT_TOKENS), _Options(LAUNCH_CONTEXT_TOKENS, 8)]
_TIGHT = [_Options(MIN_AGENT_CONTEXT_TOKENS, 8)]
PURPOSES = {
    "chat": _Purpose("completion", "exo chat -m {}", (*product(["qwen3.5-397b-a17b", *_GENERAL_MODELS], _DEFAULT),)),
    "agent": _Purpose(
        "completion",
        "exo launch claude -m {}",
        (*product(_AGENT_MODELS, _ROOMY), *product(_AGENT_MODELS, _TIGHT), *product(["qwen3.5-2b"], _ROOMY + _TIGHT)),
        max_seconds=90,
        max_small_seconds=400,
    ),
    "vision": _Purpose("vision", "exo chat -m {} --image photo.jpg", (*product(_GENERAL_MODELS, _DEFAULT),)),
    "embedding": _Purpose(
        "embedding", "exo embed -m {} hello", (*product(["qwen3-embedding-0.6b", "all-minilm"], _DEFAULT),), 1
    ),
}


@dataclass(frozen=True, slots=True)
class Recommender:
    """Recommends for the nodes of `state`. `engine` is the node's default, and `stored_ids` are its models."""

    state: State
    engine: str
    stored_ids: Collection[str]
    may_overcommit: bool = False

    @classmethod
    def for_idle_cluster(cls, state: State, engine: str, stored_ids: Collection[str]) -> Recommender:
        """Ignore what is placed, so that running a recommended model does not change the recommendation."""
        return cls(without_instances(state, list(state.instances.values())), engine, stored_ids, can_overcommit(state))

    def recommend(self, purpose: str) -> rpc.Recommendation | None:
        """Return the best model, or its quick alternative if it means a long wait. Return None if no model fits."""
        best = self._find_best(purpose)
        if best is None or _get_seconds(best) <= PURPOSES[purpose].max_short_seconds:
            return best
        return self._find_quick_alternative(best) or best

    def _find_quick_alternative(self, best: rpc.Recommendation) -> rpc.Recommendation | None:
        """Return the best model that is not small, and ends the long wait for `best` or is several times faster."""
        short_seconds = PURPOSES[best["purpose"]].max_short_seconds
        for item, _ in self._list_fitting(best["purpose"]):
            if item["total_bytes"] < _SMALL_MODEL_BYTES:
                return None
            seconds = _get_seconds(item)
            if 0 < seconds <= short_seconds < _get_seconds(best) or 0 < _QUICK_RATIO * seconds <= _get_seconds(best):
                return item
        return None

    def _find_best(self, purpose: str) -> rpc.Recommendation | None:
        """Return the best model that is fast enough, else the fastest that fits, or None if none does."""
        slow = list[_Choice]()
        for choice in self._list_fitting(purpose):
            if _is_slow(choice.item):
                slow.append(choice)
                continue
            if not slow or not _get_seconds(choice.item):
                return choice.item
            # A small model may be slow, but a worse model must be clearly faster than a better one.
            choices = [*slow, choice]
            seconds = compare_plans([each.plan for each in choices])
            max_seconds = MIN_SPEED_RATIO * seconds[-1]
            return next(each.item for each, time in zip(choices, seconds, strict=True) if time <= max_seconds)
        seconds = compare_plans([each.plan for each in slow])
        return slow[seconds.index(min(seconds))].item if slow else None

    def list_choices(self, purpose: str) -> list[rpc.Recommendation]:
        """Return the recommended model and its alternatives.

        Those are a better but slower model, the best of at most half the size, and the best that fits the free memory.
        """
        if (best := self.recommend(purpose)) is None:
            return []
        choices = [best]
        if (slower := self._find_best(purpose)) and slower != best:
            choices.append(slower)
        for item, _ in self._list_fitting(purpose):
            if 2 * item["total_bytes"] <= best["total_bytes"] and not _is_slow(item):
                choices.append(item)
                break
        if best.get("overcommits") and (fitting := replace(self, may_overcommit=False).recommend(purpose)):
            choices = [*(item for item in choices if item["name"] != fitting["name"]), fitting]
        return choices

    def blame_other_programs(self, purposes: Iterable[str]) -> str | None:
        """Say how much RAM other programs use and which models would fit without them, if those are better."""
        if not (usage := describe_other_programs(self.state)):
            return None
        emptied = replace(self, may_overcommit=False, state=without_other_programs(self.state))
        names = list[str]()
        for purpose in purposes:
            current = self.recommend(purpose)
            if current and current.get("overcommits"):
                names.append(current["name"])
            elif (item := emptied.recommend(purpose)) and _is_better(item, current):
                names.append(item["name"])
        return f"{usage}; without them, {' or '.join(dict.fromkeys(names))} would fit" if names else None

    def recommend_all(self) -> tuple[list[rpc.Recommendation], str | None]:
        """Return the best model for each purpose, followed by the better ones that one more machine would allow.

        If that machine would improve no choice, also return a note that says what it would add instead.
        """
        current = {purpose: self.recommend(purpose) for purpose in PURPOSES}
        items = [item for item in current.values() if item]
        if not items:
            return [], None
        node_name, with_extra_node = self._simulate_extra_node()
        upgrades = list[rpc.Recommendation]()
        for purpose, old in current.items():
            new = with_extra_node.recommend(purpose)
            if new and _is_better(new, old):
                upgrades.append({**new, "with_node_like": node_name})
        if upgrades:
            return items + upgrades, None
        return items, f"one more node like {node_name} would {self._describe_gain(with_extra_node)}"

    def _describe_gain(self, with_extra_node: Recommender) -> str:
        gain = "run a second model at the same time"
        new_largest = with_extra_node._find_largest()
        if new_largest is None or new_largest is self._find_largest():
            return gain
        return f"{gain}, or models up to {new_largest.name} ({format_bytes(new_largest.storage_bytes)})"

    def describe_alternatives(self) -> Iterator[str]:
        """For chat and an agent, name whichever of the best model and its quick alternative is not recommended."""
        for purpose, unit in (("chat", "answer"), ("agent", "step")):
            best = self._find_best(purpose)
            quick = self._find_quick_alternative(best) if best else None
            if best is None or quick is None:
                continue
            if self.recommend(purpose) == best:
                named, recommended, relation = quick, best, "is quicker than"
            else:
                named, recommended, relation = best, quick, "may answer better than"
            times = f"{_get_seconds(named):.0f} s per {unit} instead of {_get_seconds(recommended):.0f} s"
            yield f"{named['name']} {relation} {recommended['name']}, at {times}: {named['command']}"

    def describe_second_machine(self) -> Iterator[str]:
        """Yield notes on what a second machine gains an agent. A lone machine is paired with a copy of itself."""
        item = self.recommend("agent")
        if item is None or not _get_seconds(item):
            return
        if item["n_nodes"] > 1:
            yield self._compare_with_one_node(item)
            return
        pair, subject = self, "a second machine"
        if sum(not node.facts.is_client for node in self.state.nodes.values()) == 1:
            node_name, pair = self._simulate_extra_node()
            subject = f"a second machine like {node_name} on 1 Gbit/s"
        options = _Options(item["context_tokens"], item["options"]["kv_bits"] if item["options"] else None)
        plan = pair._plan(load_catalog()[item["name"]], PURPOSES["agent"], options)
        if plan is None:
            return
        if len(plan.shards) > 1:  # The planner would split the model by itself.
            times = f"{plan.expected_seconds:.0f} s per step instead of {_get_seconds(item):.0f} s"
            yield f"{subject} speeds up {item['name']}: a split takes {times}"
            return
        uses = compare_second_machine(plan)
        if not uses:
            yield f"no other machine is healthy and has room for a part or a replica of {item['name']}"
        for use in uses:
            verdict = "speeds up" if use["is_faster"] else "does little for"
            yield f"{subject} {verdict} {item['name']}: {use['summary']}"

    def _compare_with_one_node(self, item: rpc.Recommendation) -> str:
        node_id = self._find_largest_node()
        node = self.state.nodes[node_id]
        alone = replace(self, state=replace(self.state, nodes={node_id: node}, edges={})).recommend("agent")
        with_split = f"a split gives an agent {item['name']} at {_get_seconds(item):.0f} s per step"
        if alone is None:
            return f"{with_split}; {node.facts.name} alone fits no model for one"
        return f"{with_split}; {node.facts.name} alone would run {alone['name']} at {_get_seconds(alone):.0f} s"

    def describe_unused_cards(self) -> Iterator[str]:
        """Yield a note for each graphics card (GPU) that llama.cpp cannot use, and then what a GPU build would gain."""
        unused_gpus = []
        for node in self.state.nodes.values():
            unusable_gpu_ids = advise(node.facts.devices, engine="llamacpp").keys()  # Only unusable GPUs get advice.
            for device in node.facts.devices:
                is_apple_gpu = device.backend == "metal"  # MLX can use an Apple GPU, so it gets no note.
                if device.device_id in unusable_gpu_ids and not is_apple_gpu:
                    unused_gpus.append((node.facts.name, device))
        if not unused_gpus:
            return
        for host, device in unused_gpus:
            is_unusable_by_any_engine = device.is_idle
            subject = "no engine can" if is_unusable_by_any_engine else "llama.cpp cannot"
            caveat = ", an integrated GPU that may not beat the CPU" if may_be_slow(device) else ""
            yield f"{subject} use {device.device_id} on {host}{caveat}; to enable it, run there: exo engine install"

        with_gpu_builds = replace(self, state=assume_gpu_builds(self.state))
        upgrade = with_gpu_builds.recommend("agent")
        if upgrade and _is_better(upgrade, old=self.recommend("agent")):
            yield f"with a GPU build of llama.cpp, an agent would get {upgrade['name']}"

    def _find_largest_node(self) -> str:
        """Return the ID of the node with the most memory, among those that run models."""
        facts = {node_id: node.facts for node_id, node in self.state.nodes.items()}
        return max(facts, key=lambda node_id: (not facts[node_id].is_client, facts[node_id].memory_bytes))

    def _simulate_extra_node(self) -> tuple[str, Recommender]:
        """Return the name of the node with the most memory, and a recommender for a cluster with a copy of it."""
        original_id = self._find_largest_node()
        original = self.state.nodes[original_id].facts
        # The copy needs an identity of its own, or the planner would take it for a second node on the same machine.
        host = copy_with(original.host, {"host_id": _SECOND_NODE_ID}) if original.host else None
        identity = {"name": _SECOND_NODE_ID, "addresses": (f"{_SECOND_NODE_ID}:1",), "endpoints": (), "host": host}
        extra_node = Node(facts=copy_with(original, identity))
        state = replace(
            self.state, nodes=self.state.nodes | {_SECOND_NODE_ID: extra_node}, edges=dict(self.state.edges)
        )
        for node_id in self.state.nodes:
            for source, sink in permutations((node_id, _SECOND_NODE_ID)):
                edge = copy_with(_GIGABIT_LINK, {"source": source, "sink": sink})
                state.edges[edge_key(source, sink, edge.address)] = edge
        return original.name, replace(self, state=state)

    def _find_largest(self) -> CatalogEntry | None:
        """Return the largest catalog model that the cluster can run for chat, however slowly."""
        total_bytes = 0
        for node in self.state.nodes.values():
            total_bytes += node.facts.memory_bytes + sum(device.memory_bytes for device in node.facts.devices)
        entries = (entry for entry in load_catalog().values() if entry.storage_bytes < total_bytes)
        by_size = sorted(entries, key=lambda entry: -entry.storage_bytes)
        return next((entry for entry in by_size if self._plan(entry, PURPOSES["chat"], _Options())), None)

    def _list_fitting(self, purpose: str) -> Iterator[_Choice]:
        """Yield the candidates that fit, in order. For an agent, which prefills a lot, those on a CPU come last."""
        deferred = list[_Choice]()
        for name, options in PURPOSES[purpose].candidates:
            entry = load_catalog().get(name)
            if entry is None:
                continue
            plan = self._plan(entry, PURPOSES[purpose], options)
            if plan is None:
                continue
            choice = _Choice(self._describe(purpose, entry, options, plan), plan)
            if purpose == "agent" and not plan.uses_gpu:
                deferred.append(choice)
            else:
                yield choice
        yield from deferred

    def _plan(self, entry: CatalogEntry, purpose: _Purpose, options: _Options) -> Plan | None:
        """Plan a catalog model. Return None if it exceeds memory or disk, or lacks the needed capability or context."""
        command = copy_with(build_default_command(entry, self.engine), options._asdict())
        request = build_entry_request(entry, command, self.stored_ids)
        plan = plan_request(self.state, request)
        if plan is None and self.may_overcommit and purpose.capability != "embedding":  # `exo embed` does not ask.
            # `exo launch` asks only if not even its shortest context fits.
            fits_shorter = options.context_tokens and plan_request(self.state, request.amend(**_TIGHT[0]._asdict()))
            plan = None if fits_shorter else plan_request(self.state, request.amend(overcommit=True))
        if plan is None:
            return None
        plan = default_context_plan(plan)
        card = plan.problem.card
        rank0_facts = self.state.nodes[plan.node_ids[0]].facts
        # A model that only mlx-vlm implements needs an extra, saves no prefixes, and has no image input.
        needs_mlx_vlm = card.source != "gguf" and find_family(card.family).vlm_reference is not None
        is_usable = (
            purpose.capability in served_capabilities(card, plan.problem.command.engine, [rank0_facts])
            and not needs_mlx_vlm
            and not needs_newer_llamacpp(card.model_id, rank0_facts.max_llama_build)
            and plan.context_tokens >= purpose.min_context_tokens
            and (card.model_id in self.stored_ids or not plan.shards_without_disk)
        )
        return plan if is_usable else None

    def _describe(self, purpose: str, entry: CatalogEntry, options: _Options, plan: Plan) -> rpc.Recommendation:
        """Build the recommendation for a planned model, with the command line that runs it."""
        card = plan.problem.card
        command = PURPOSES[purpose].command.format(entry.name)
        non_default_settings: rpc.ContextLimit | None = None
        if options.kv_bits:  # Every candidate without a quantized KV cache uses its command's default context too.
            non_default_settings = {"context_tokens": plan.context_tokens, "kv_bits": options.kv_bits}
            if plan.context_tokens != LAUNCH_CONTEXT_TOKENS:  # The command's default needs no flag.
                command += f" --context {plan.context_tokens}"
            command += f" --kv-bits {options.kv_bits}"
        return {
            "purpose": purpose,
            "name": entry.name,
            "model": card.model_id,
            "total_bytes": card.storage_bytes + (card.projector_bytes or 0),
            "local": card.model_id in self.stored_ids,
            "n_nodes": len(plan.shards),
            "context_tokens": plan.context_tokens,
            "tokens_per_second": plan.tokens_per_second,
            "speed_source": plan.speed_source if plan.tokens_per_second else None,
            "request_seconds": float(f"{plan.expected_seconds:.3g}") if plan.tokens_per_second else None,
            "options": non_default_settings,
            "command": command,
            "caveat": _find_agent_caveat(plan) if purpose == "agent" else None,
            "overcommits": plan.problem.command.overcommit,
            "with_node_like": None,  # `recommend_all` names a node here if the model needs one more such machine.
        }


def _find_agent_caveat(plan: Plan) -> str | None:
    if not plan.uses_gpu:
        return "without a GPU, an agent's first response takes minutes"
    if plan.problem.card.storage_bytes < _SMALL_MODEL_BYTES:
        return "a model this small manages only simple edits"
    return None


def _get_seconds(item: rpc.Recommendation) -> float:
    return item.get("request_seconds") or 0  # An unknown speed does not count as slow.


def _is_slow(item: rpc.Recommendation) -> bool:
    purpose = PURPOSES[item["purpose"]]
    is_small = item["total_bytes"] < _SMALL_MODEL_BYTES
    return _get_seconds(item) > (purpose.max_small_seconds if is_small else purpose.max_seconds)


def _is_better(new: rpc.Recommendation, old: rpc.Recommendation | None) -> bool:
    """Return whether `new` beats `old`: there is no `old`, or `new` is fast enough and earlier among the candidates."""
    if old is None:
        return True
    names = [name for name, _ in PURPOSES[new["purpose"]].candidates]
    return not _is_slow(new) and names.index(new["name"]) < names.index(old["name"])
