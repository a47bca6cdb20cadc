"""Four laws of the desired state, and a workload that tries them.

The laws are stated only on what a user sees: the files applied, the export, the listed instances and the answers.
A `LawScenario` collects violations instead of stopping at the first, and `check(law)` raises those of one law.
"""

import json
import tomllib
from dataclasses import dataclass
from random import Random
from typing import Literal

from exo_cli.cmdutil.placement_file import parse_placement_file
from exo_cli.engine.core.errors import ExoError, InfeasibleError
from tests.sim.gateway import Gateway
from tests.sim.scenario import make_world
from tests.sim.world import InvariantViolationError
from tests.support.builders import MIB

MODEL = "org/m"
MAX_CRASHED_REQUESTS = 2
"""How many requests in a row a version may lose by crashing, before an older one must answer."""
UNLOADABLE_KV_BITS, CRASHING_DRAFT = 4, "lookup"
_REPLICA_BYTES = 800 * MIB
_QUIET_SECONDS, _MAX_SETTLE_SECONDS = 3, 60
_IDLE_SECONDS, _NODE_LOSS_SECONDS, _SLOW_LOAD_SECONDS = 10, 20, 15


class LawError(InvariantViolationError):
    """The cluster broke a law of the desired state."""


class RequestChangedDeclarationError(LawError):
    """No request changes what the owner declared."""


class ExportDiffersError(LawError):
    """An export equals the last applied file, even one that fails. Only a lack of memory may refuse a valid file."""


class VersionUnavailableError(LawError):
    """A version that has answered stays available until a newer one has answered."""


class RolloutLossError(LawError):
    """A crash during a rollout loses neither a request nor a good replica."""


LAWS = (RequestChangedDeclarationError, ExportDiffersError, VersionUnavailableError, RolloutLossError)


@dataclass(frozen=True)
class Version:
    """One version of the placement file. Its fault lies in an option, so going back to an older file cures it."""

    replicas: int = 1
    context: int = 256
    keep_alive: str = "forever"
    nodes: tuple[str, ...] = ("n0", "n1")
    fault: Literal["cannot load", "crashes"] | None = None
    is_terse: bool = False

    def format(self):
        """Return the file. Unless terse, it states every option that varies."""
        table = {
            "replicas": self.replicas,
            "context": self.context,
            "keep-alive": self.keep_alive,
            "nodes": self.nodes,
            "kv-bits": UNLOADABLE_KV_BITS if self.fault == "cannot load" else 8,
            "draft": CRASHING_DRAFT if self.fault == "crashes" else "none",
        }
        if self.is_terse and not self.fault:
            del table["kv-bits"]
        return "\n".join([f'[models."{MODEL}"]', *(f"{key} = {json.dumps(value)}" for key, value in table.items())])


def read_declared(text):
    """Return what a file declares, however it is spelled. How many replicas are unloaded is no part of that."""
    tables = parse_placement_file(tomllib.loads(text)).models
    for table in tables:
        table.pop("unloaded", None)
        table["nodes"] = sorted(table.get("nodes", ()))
    return tables


class LawScenario:
    """An owner and clients who use one model, through a node that stays up. Each public method is one step.

    Attributes:
        applied: The last applied version, and `working` the last one without a fault.
        suspects: The crashing versions that were applied since, which need not have been marked yet.
    """

    def __init__(self, seed=0, room=(3, 3), gateway="n0"):
        """`room` is the number of replicas that each node can hold."""
        world = self.world = make_world(seed, len(room))
        world.has_permanent_errors = world.has_failure_causes = True
        world.unloadable_kv_bits, world.crashing_draft = UNLOADABLE_KV_BITS, CRASHING_DRAFT
        for node, n_replicas in zip(world.nodes.values(), room, strict=True):
            memory = {"max_memory_bytes": n_replicas * _REPLICA_BYTES, "memory_bytes": 4096 * MIB}
            node.facts, node.tick_seconds = node.facts.model_copy(update=memory), 0.5
            node.start()
        self._advance(5)
        self.gateway = Gateway(world.nodes[gateway])
        self.applied, self.working, self.suspects, self.violations = None, None, [], []
        self._has_answered = False

    def check(self, law):
        """Raise the first violation of a law, or of any law for `LawError`."""
        for violation in self.violations:
            if isinstance(violation, law):
                raise violation

    # Steps

    def apply(self, version):
        if self._submit(version):
            self._settle()
        self._check_export()

    def chat(self):
        self._request(self._chat_until_answered)

    def ask_for_longer_context(self, way, n_tokens):
        """Call the `Gateway` method `way`. The request may fail, since a longer context need not fit."""
        self._request(lambda: self._try(getattr(self.gateway, way), MODEL, n_tokens))

    def idle(self):
        self._advance(_IDLE_SECONDS)
        self._check_export()

    def toggle_node(self, name):
        """Switch a node off until the cluster has given it up, or on again."""
        node = self.world.nodes[name]
        if node.is_alive:
            node.kill()
        else:
            node.start()
        self._advance(_NODE_LOSS_SECONDS)
        self._settle()
        self._check_export()

    def crash_during_rollout(self, version):
        """Apply a version while loads are slow, and meanwhile crash the runner of one request, once."""
        n_ready_before = self._count_ready()
        self.world.extra_load_seconds = _SLOW_LOAD_SECONDS
        self._submit(version)
        self._advance(3)
        self.gateway.data_plane.on_start = self._crash_once
        if error := self._try(self.gateway.chat, MODEL):
            self._report(RolloutLossError, f"one crash failed a request: {error.message}")
        self.gateway.data_plane.on_start, self.world.extra_load_seconds = lambda *_: None, 0.0
        self._settle()
        n_ready = self._count_ready()
        if self.working.keep_alive == "forever" and n_ready < min(n_ready_before, self.working.replicas):
            self._report(RolloutLossError, f"{n_ready} of {n_ready_before} good replicas are left")
        self._check_export()

    # Laws

    def _request(self, send):
        before = self.gateway.export()
        send()
        self._settle()
        after = self.gateway.export()
        if read_declared(after) != read_declared(before):
            self._report(RequestChangedDeclarationError, f"a request changed\n{before}\nto\n{after}")
        self._check_export()

    def _check_export(self):
        exported = self.gateway.export()
        if read_declared(exported) != read_declared(self.applied.format()):
            self._report(ExportDiffersError, f"the export is\n{exported}\ninstead of\n{self.applied.format()}")

    def _chat_until_answered(self):
        for _ in range(1 + MAX_CRASHED_REQUESTS):
            error = self._try(self.gateway.chat, MODEL)
            if error is None:
                self._has_answered = True
                return
            if not (self.suspects and error.code == "runner_failed"):
                break
        if self._has_answered:
            self._report(VersionUnavailableError, f"no version answers any more: {error.message}")

    def _submit(self, version):
        """Apply a version without waiting for its rollout, and return whether it was accepted."""
        self.world.log_trace("cli", "apply", version)
        if error := self._try(self.gateway.apply, version.format()):
            if not isinstance(error, InfeasibleError):
                self._report(ExportDiffersError, f"a valid file is refused: {error.message}")
            return False
        self.applied = version
        if version.fault is None:
            self.working, self.suspects = version, []
        elif version.fault == "crashes":
            self.suspects.append(version)
        return True

    def _report(self, law, reason):
        self.world.log_trace("law", law.__name__, reason)
        self.violations.append(law(f"seed {self.world.seed}, {self.world.now:.3f} s: {reason}"))

    # Plumbing

    def _try(self, function, *arguments):
        """Call a function, and return its ExoError or None."""
        try:
            function(*arguments)
        except ExoError as error:
            self.world.log_trace("cli", f"{function.__name__} fails: {error.message}")
            return error
        return None

    def _crash_once(self, host, instance):
        self.gateway.data_plane.on_start = lambda *_: None
        process = host.executor.processes[instance.shards[0].runner_id]
        self.world.call_later(0.05, lambda: host.executor.crash(process))

    def _advance(self, seconds):
        self.world.run(self.world.now + seconds)

    def _count_ready(self):
        return sum(item["status"] == "ready" for item in self.gateway.list_instances())

    def _settle(self):
        """Run until no instance has started, loaded or ended for a while."""
        deadline, last_view, quiet_since = self.world.now + _MAX_SETTLE_SECONDS, None, self.world.now
        while self.world.now < min(quiet_since + _QUIET_SECONDS, deadline):
            self._advance(1)
            view = {item["instance_id"]: item["status"] for item in self.gateway.list_instances()}
            if view != last_view or {"loading", "downloading"} & {*view.values()}:
                last_view, quiet_since = view, self.world.now


def run_seed(seed, n_steps=6):
    """Start with a version that answers, play random steps, and return the scenario.

    The steps have their own generator, so a seed keeps its workload when the product changes.
    """
    rng = Random(f"laws {seed}")
    names = [f"n{number}" for number in range(rng.choice([2, 3]))]
    gateway = rng.choice(names)
    others = [name for name in names if name != gateway]
    scenario = LawScenario(seed, [rng.choice([1, 2, 3, 3]) for _ in names], gateway)

    def draw_version(*faults):
        return Version(
            replicas=rng.choice([1, 2, 2]),
            context=rng.choice([128, 256, 512]),
            keep_alive=rng.choice(["forever", "forever", "1h", "5s", "1s"]),
            nodes=(gateway, *rng.sample(others, rng.randint(1, len(others)))),
            fault=rng.choice(faults),
        )

    scenario.apply(draw_version(None))
    scenario.chat()
    for _ in range(n_steps):
        match rng.choice(["apply", "apply", "longer context", "idle", "node", "crash"]):
            case "apply":
                scenario.apply(draw_version(None, "cannot load", "crashes"))
            case "longer context":
                way = rng.choice(["chat_with_num_ctx", "chat_with_long_prompt", "launch"])
                scenario.ask_for_longer_context(way, rng.choice([600, 1024]))
            case "idle":
                scenario.idle()
            case "node":
                scenario.toggle_node(rng.choice(others))
            case "crash":
                version = draw_version(None, "cannot load")
                if not scenario.suspects:  # Otherwise the request might crash twice.
                    scenario.crash_during_rollout(version)
        if rng.random() < 0.6:
            scenario.chat()
    return scenario
