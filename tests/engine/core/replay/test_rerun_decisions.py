"""A rerun reports every decision that differs from its recording."""

import sys
from dataclasses import replace

import pytest

from exo_cli.engine.core.consensus.effects import (
    Appended,
    CommandSubmitted,
    MessageReceived,
    Now,
    RequestReceived,
    RunnerChanged,
    Tick,
)
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import By
from exo_cli.engine.core.ids import derive_instance_id
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Scope, check_restart_memory
from exo_cli.engine.core.placement.ledger import find_overcommitments
from exo_cli.engine.core.placement.pipeline import choose_unfinished_plan
from exo_cli.engine.core.protocol import commands
from exo_cli.engine.core.protocol.messages import (
    Envelope,
    PeerHeartbeat,
    SubmitRequest,
)
from exo_cli.engine.core.scheduler.pause import fits_again, is_memory_needed
from exo_cli.engine.core.state import State
from exo_cli.engine.node.recorder import Recorder
from exo_cli.engine.replay import debug_modes
from tests.support.builders import (
    MIB,
    make_card,
    make_node_facts,
    make_place_command,
    make_status,
    wall_time,
)
from tests.support.tiers import sample_first

VERSION = "7.0.0"
REFUSAL = Rejection("infeasible", "nothing fits", "exo node list", ExitCode.INFEASIBLE)


# Other planners


def replace_everywhere(monkeypatch, function, replacement):
    for name, module in list(sys.modules.items()):
        if name.startswith("exo_cli.") and vars(module).get(function.__name__) is function:
            monkeypatch.setattr(module, function.__name__, replacement)


def plan_differently(monkeypatch):
    def choose(state, command, _scope):
        return choose_unfinished_plan(state, copy_with(command, {"context_tokens": 77}), Scope())

    replace_everywhere(monkeypatch, choose_unfinished_plan, choose)


def refuse_everything(monkeypatch):
    replace_everywhere(monkeypatch, choose_unfinished_plan, lambda *_: REFUSAL)
    replace_everywhere(monkeypatch, check_restart_memory, lambda *_: REFUSAL)
    replace_everywhere(monkeypatch, fits_again, lambda *_: False)
    replace_everywhere(monkeypatch, is_memory_needed, lambda *_: True)


def accept_everything(monkeypatch):
    def choose(state, command, _scope):
        nodes = {key: copy_with(node, {"facts": make_facts(key, 1 << 30)}) for key, node in state.nodes.items()}
        unconstrained = copy_with(command, {"min_nodes": 1, "nodes": (), "layers": None})
        return choose_unfinished_plan(replace(state, nodes=nodes, cordons={}), unconstrained, Scope())

    replace_everywhere(monkeypatch, choose_unfinished_plan, choose)
    replace_everywhere(monkeypatch, check_restart_memory, lambda *_: None)
    replace_everywhere(monkeypatch, fits_again, lambda *_: True)
    replace_everywhere(monkeypatch, find_overcommitments, lambda *_, **__: [])
    replace_everywhere(monkeypatch, is_memory_needed, lambda *_: False)


PLANNERS = [plan_differently, refuse_everything, accept_everything]


# Recordings of the current code


def make_facts(name, memory_mib):
    return make_node_facts(name, memory_bytes=memory_mib * MIB)


def place(model="small", mib=120, **options):
    return make_place_command(make_card(model, layer_bytes=mib * MIB // 12), **options)


class Caller:
    """A reply target."""


class RecordedMaster:
    """The master `a` with a recorder, and peers that only send heartbeats and commands. Each node has 8 GiB."""

    def __init__(self, file, peers):
        self.replica = Replica("a", 1, "a:7101", make_facts("a", 8192), State(), VERSION)
        self.recorder, self.peers, self.seconds = Recorder(file, self.replica), set(peers), 0.0
        self._persist(self.recorder.start(self._now()))
        for name in peers:
            self.submit(f"join-{name}", commands.ReportNode(node_id=name, incarnation=1, facts=make_facts(name, 8192)))
        self.wait(0.5)

    def submit(self, command_id, command):
        self.step(
            CommandSubmitted(commands.Submission(command_id=command_id, by=By(node="a"), command=command), Caller())
        )

    def forward(self, **batch):
        submissions = [
            commands.Submission(command_id=key, by=By(node="b"), command=each) for key, each in batch.items()
        ]
        request = SubmitRequest(term=self.replica.state.term, submissions=tuple(submissions))
        self.step(RequestReceived(self._envelope("b", request), Caller()))

    def wait(self, seconds):
        for _ in range(int(2 * seconds)):
            self.seconds += 0.5
            state = self.replica.state
            for name in sorted(self.peers):
                heartbeat = PeerHeartbeat(address=f"{name}:7101", term=state.term, head=state.index)
                self.step(MessageReceived(self._envelope(name, heartbeat)))
            self.step(Tick())

    def set_local_runners(self, status):
        for runner in list(self.replica.reconciler.local.runners.values()):
            self.step(RunnerChanged(runner.runner_id, runner.attempt, make_status(status)))

    def step(self, replica_input):
        self._persist(self.recorder.step(replica_input, self._now()))

    def _persist(self, effects):
        if effects.records:
            self.step(Appended(effects.records[-1].index))

    def _envelope(self, source, body):
        return Envelope(cluster=self.replica.cluster_id, source=source, incarnation=1, version=VERSION, body=body)

    def _now(self):
        return Now(self.seconds, wall_time(self.seconds))


def run_commands(master):
    """A peer's batch is answered steps after it is decided, and its journal entries name no command."""
    master.submit("first", place())
    master.submit("again", place())
    master.submit("refused", place("huge", 100_000))
    master.submit("restart", commands.RestartInstance(instance_id=derive_instance_id("first")))
    master.forward(
        repeated=place(),
        unknown=commands.DeleteInstance(instance_id="i-none"),
        idle=commands.RestartInstance(instance_id=derive_instance_id("first")),
        huge=place("huge", 100_000),
        other=place("other"),
    )
    master.wait(1)
    return ['"changed":"unchanged"', '"code":"infeasible"', '"code":"not_found"', '"Answers"']


def run_drain(master):
    """Both moves are due, but the first takes the memory of the second, which is then evicted."""
    master.submit("blocker", place("blocker", 4000, nodes=("a",)))
    master.submit("one", place("one", 2000, nodes=("b",)))
    master.submit("two", place("two", 2000, nodes=("b",)))
    master.submit("cordon", commands.CordonNode(node_id="b", ends_after_seconds=2))
    master.wait(3)
    return ['"replaces"', '"reason":"evicted"']


def run_node_loss(master):
    """One placement is rescheduled, and the other has nowhere to go."""
    master.submit("cordon", commands.CordonNode(node_id="a"))
    master.submit("movable", place())
    master.submit("pinned", place("pinned", nodes=("b",)))
    master.submit("uncordon", commands.UncordonNode(node_id="a"))
    master.peers.clear()
    master.wait(20)
    return ['"NodeTimedOut"', '"original_shards"', '"PlacementBlocked"']


def run_pause(master):
    """A paused runner stays loaded until another instance needs its memory."""
    master.submit("split", place("split", 10_000))
    master.set_local_runners("Idle")
    master.peers.clear()
    while not master.replica.state.pending_placements:
        master.wait(1)
    assert not any(runner.pending_command for runner in master.replica.reconciler.local.runners.values())
    master.submit("rival", place("rival", 5000))
    return ['"is_paused":true', '"type":"Shutdown"']


@pytest.fixture(scope="module", params=[run_commands, run_drain, run_node_loss, run_pause])
def recording(request, tmp_path_factory):
    """The recording of a scenario, which returns what that must contain."""
    file = tmp_path_factory.mktemp("recording") / "r"
    master = RecordedMaster(file, "b")
    expected = request.param(master)
    master.recorder.close()
    assert [text for text in expected if text not in file.read_text()] == []
    return file


def rerun(file):
    return debug_modes.rerun_recording(str(file))["item"]


@pytest.mark.parametrize("patch_planner", sample_first(PLANNERS))
def test_changed_planner_is_reported(recording, patch_planner, monkeypatch):
    assert rerun(recording)["difference"] is None
    patch_planner(monkeypatch)
    assert rerun(recording)["difference"] is not None


@pytest.mark.parametrize(
    ("original", "tampered"),
    [
        ('"type":"CreateRunner"', '"type":"LoadModel"'),
        ('"changed":"created"', '"changed":"deleted"'),
        ('"type":"NodeJoined"', '"type":"NodeGatheredInfo"'),
        ('"by":{"command_id"', '"by":{"user":"eve","command_id"'),
        ('"type":"InstanceCreated"', '"type":"Nonsense"'),
    ],
)
def test_every_effect_is_checked(recording, original, tampered, tmp_path):
    lines = recording.read_text().splitlines(keepends=True)
    number = next(number for number, line in enumerate(lines) if original in line)
    lines[number] = lines[number].replace(original, tampered)
    (tmp_path / "r").write_text("".join(lines))
    assert rerun(tmp_path / "r")["difference"]["input"] == number
