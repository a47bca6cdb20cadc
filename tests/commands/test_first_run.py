"""The first run's offers, on invented machines. The CLI, the choice of builds and the planner are real."""

import sys
from types import SimpleNamespace

import pytest
import trio

from exo_cli.api import Host
from exo_cli.cmdutil.hardware_checks import check_peer_gpus
from exo_cli.commands import cluster
from exo_cli.commands.engine import installer
from exo_cli.commands.engine.first_run import GpuSetup
from exo_cli.engine.core.errors import BadStateError, ExitCode, FailedError, InfeasibleError, NotFoundError
from exo_cli.engine.core.failure_causes import NEEDS_NEWER_LLAMACPP
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.placement.engines import llamacpp_install_hint
from exo_cli.engine.core.protocol.instance_json import instance_item
from exo_cli.engine.core.topology import LlamaRpcFacts
from exo_cli.engine.rpc.handlers.model_search import ModelSearchHandlers
from exo_cli.engine.store import llama_releases
from exo_cli.engine.system.gpu.gpus import Gpu
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.software.llama_server import DEFAULT_RELEASES, PINNED_RELEASE
from exo_cli.ui.console import Console
from tests.support.fake_gpus import write_program
from tests.support.fake_llama_rpc import write_dated_program
from tests.support.fake_rpc_server import HELLO, ON_DEMAND, reply_with, reply_with_chat
from tests.support.first_steps import ONE_MACHINE, TUTORIAL, TWO_MACHINES
from tests.support.households import make_gpu, make_household, make_mac, make_pc, with_speed
from tests.support.llama_releases import describe_release
from tests.support.stand_in_node import StandInNode

pytestmark = pytest.mark.long
CARDS = {
    "nvidia": [{"gib": 12}],
    "nvidia-with-mlx": [{"gib": 12, "runs_mlx": True}],
    "two-cards": [{"gib": 24}, {"gib": 12, "index": 1}],
    "amd": [{"gib": 16, "vendor": "amd"}],
    "strix-halo": [{"gib": 48, "vendor": "amd", "shares_ram": True}],
    "no-gpu": [],
}
PAIRS = ["nvidia mac", "amd mac", "strix-halo mac", "nvidia amd", "nvidia no-gpu", "nvidia-with-mlx mac", "mac mac"]
CHAT = [("desk", ["chat", "hi"])]


def respond(function):
    def method(params):
        yield from ()
        return function(params)

    return method


class Household:
    """Machines that cannot hide a port, as on macOS and Ubuntu 24.04. One fake node stands for the current one's."""

    def __init__(self, exo, node, monkeypatch):
        self.exo, self.monkeypatch = exo, monkeypatch
        self.builds, self.trusted, self.members = {}, set(), ["desk"]
        self.questions, self.placed, self.output = [], [], ""
        self.answer = lambda _question: "y"
        self.node = node(
            state=respond(lambda _: {"item": self.state.dump()}),
            recommend_models=respond(lambda p: trio.run(ModelSearchHandlers(self.master).recommend_models, p, None)),
            instances=respond(self.list_instances),
            place=respond(self.place),
            ensure=respond(self.ensure),
            wait=reply_with({"item": {"status": "ready"}}),
            models=reply_with({"items": []}),
            chat=self.chat,
            invite=reply_with({"item": {"code": "k7mr-3xwt", "addresses": ["127.0.0.1"], "seconds_left": 600}}),
        )

    @property
    def downloads(self):
        return {instance.model_card.model_id for instance in self.placed}

    @property
    def master(self):
        return StandInNode(self.state, stored_ids=self.downloads)

    def list_instances(self, _params):
        items = [
            instance_item(self.state, instance) | {"capabilities": list(instance_capabilities(self.state, instance))}
            for instance in self.state.instances.values()
        ]
        return {"items": items, "matches": list(self.state.instances)}

    def place(self, params):
        reply = self.master.place(**params)
        self.placed += self.state.instances.values()
        return reply

    def ensure(self, params):
        reply = self.master.ensure(params)
        self.placed += self.state.instances.values()
        return reply

    def chat(self, params):
        if not self.state.instances:
            raise NotFoundError("no model is placed", code="no_instance")
        return (yield from reply_with_chat("Hello.")(params))

    def ask(self, question):
        self.questions.append((self.name, question))
        return "1" if "model name" in question else self.answer(question)

    def read_release(self):
        assert "Download llama.cpp" in self.questions[-1][1], "GitHub is asked only after a yes"
        systems = "macos-arm64", "ubuntu-x64", "ubuntu-vulkan-x64", "ubuntu-cuda-12.8-x64"
        return describe_release({f"llama-{PINNED_RELEASE}-bin-{system}.tar.gz": b"archive" for system in systems})

    def install(self, packages):
        self.builds[self.name] = packages[0].backend

    def join(self, _host):
        self.members.append(self.name)
        self.restart()
        return {"item": {"nodes": self.members, "cluster_id": "c-1"}}

    def restart(self, *options):
        if "--trust-local-users" in options:
            self.trusted.add(self.name)
        self.state = make_household(*(with_speed(self.probe(name)) for name in self.members))

    def probe(self, name):
        backend = self.builds.get(name)
        server = backend and LlamaRpcFacts(build=PINNED_RELEASE, is_exposed=name not in self.trusted)
        if self.kinds[name] == "mac":
            return make_mac(name, 24, llama_rpc=server)
        gpus = [make_gpu(**card, llamacpp=backend) for card in CARDS[self.kinds[name]]]
        return make_pc(name, 64, *gpus, llama_rpc=server)

    def list_gpus(self):
        gpus = self.probe(self.name).devices
        return [Gpu(gpu.device_id, "", "", gpu.backend, uuid="GPU-1" * (gpu.backend == "cuda")) for gpu in gpus]

    def follow(self, kinds, steps, code=0):
        self.kinds = dict(zip(("desk", "laptop"), kinds.split(), strict=False))
        self.restart()
        for self.name, argv in steps:
            self.node.hello = HELLO | {"node_id": self.name} | ON_DEMAND
            is_mac = self.kinds[self.name] == "mac"
            self.monkeypatch.setattr("platform.machine", lambda is_mac=is_mac: "arm64" if is_mac else "x86_64")
            for module in (installer, llama_releases):
                self.monkeypatch.setattr(module, "sys", SimpleNamespace(platform="darwin" if is_mac else "linux"))
            if argv[0] in ("stop", "delete"):
                self.restart()
            elif argv[0] not in ("node", "ps", "runners", "replay"):
                result = self.exo(*argv)
                assert result.code == code, result.err
                self.output += " ".join(result.err.split())

    def assert_on_gpus_after_one_download(self):
        assert len(self.downloads) == 1
        for shard in (shard for instance in self.placed for shard in instance.shards):
            assert bool(shard.devices) == (self.kinds[shard.node_id] != "no-gpu")


@pytest.fixture
def household(exo, node, home, monkeypatch, tmp_path):
    household = Household(exo, node, monkeypatch)
    (home / "state").mkdir(exist_ok=True)
    monkeypatch.delenv("EXO_LLAMA_SERVER")
    monkeypatch.setenv("PATH", str(write_program(tmp_path / "bin/claude", "#!/bin/sh\n").parent))
    monkeypatch.setattr("exo_cli.commands.chat.repl.run_session", lambda *_, **__: None)
    monkeypatch.setattr("platform.libc_ver", lambda: ("glibc", "2.39"))
    for target, name, value in (
        (type(sys.stdout), "isatty", lambda self: self is sys.stdout),
        (Console, "stdin_is_tty", True),
        (Console, "can_ask", True),
        (Console, "ask", household.ask),
        (GpuSetup, "_restart_node", household.restart),
        (installer.Installer, "install", household.install),
        (installer, "list_gpus", household.list_gpus),
        (installer, "choose_build", lambda _: None),
        (installer, "_can_load", lambda _: True),
        (llama_releases.ReleaseSource, "_read_metadata", household.read_release),
        (Host, "_claim", lambda *_, **__: True),
        (Host, "keep_node", lambda *_: None),
        (cluster, "connect_if_lasting", lambda: None),
        (cluster, "start_local_node", lambda *_: None),
        (cluster, "write_secret", lambda *_: None),
        (cluster, "check_no_node_running", lambda: None),
        (cluster, "_redeem_join_code", lambda *_: (None, ())),
        (cluster, "_wait_until_joined", household.join),
    ):
        monkeypatch.setattr(target, name, value)
    return household


@pytest.mark.parametrize("step", ONE_MACHINE, ids=lambda step: step[1][0])
@pytest.mark.parametrize("kind", ["mac", *CARDS])
@pytest.mark.sweep(7)
def test_readme_on_one_machine(household, kind, step):
    household.follow(kind, [step])
    household.assert_on_gpus_after_one_download()
    assert len(household.questions) == (1 if kind in ("mac", "no-gpu") else 2)


@pytest.mark.parametrize("kinds", [*PAIRS, "mac nvidia", "no-gpu amd"])
@pytest.mark.sweep(4)
def test_readme_on_two_machines(household, kinds):
    household.follow(kinds, TWO_MACHINES)
    household.assert_on_gpus_after_one_download()
    assert len(household.placed[-1].shards) == 2
    assert "warning" not in household.output


@pytest.mark.parametrize("kinds", PAIRS)
@pytest.mark.sweep(2)
def test_tutorial(household, kinds):
    household.follow(kinds, TUTORIAL)
    household.assert_on_gpus_after_one_download()
    assert len(household.placed[-1].shards) == 2


def test_mac_that_joins_a_mac_is_not_asked(household):
    household.answer = lambda _: "n"
    household.follow("mac mac", TWO_MACHINES)
    assert [name for name, _ in household.questions] == ["desk"]


@pytest.mark.parametrize(("answer", "n_offers"), [("n\n", 1), ("\n", 2), ("", 2), ("1\n", 2)])
def test_only_yes_downloads_and_only_no_is_remembered(household, answer, n_offers):
    household.answer = lambda _: answer
    household.follow("nvidia", CHAT)
    household.follow("nvidia", CHAT)
    offers = [text for _, text in household.questions if f"Download llama.cpp {PINNED_RELEASE}" in text]
    assert (len(offers), household.builds) == (n_offers, {})


@pytest.mark.parametrize("steps", [CHAT, [("desk", ["launch", "claude", "-m", "qwen3.5-4b"])], TWO_MACHINES[:2]])
def test_script_is_only_warned(household, monkeypatch, steps):
    monkeypatch.setattr(Console, "can_ask", False)
    household.follow("nvidia amd", steps)
    assert (household.questions, household.builds) == ([], {})
    assert "warning: nvidia0 (nvidia 12 GB) is idle" in household.output


def test_refused_trust_is_named_as_the_obstacle(household):
    household.answer = lambda question: "n" if "Trust" in question else "y"
    household.follow("nvidia mac", TWO_MACHINES)
    assert not household.trusted
    assert "lets every user and program on this machine run code as you" in household.output
    assert "nvidia0 (nvidia 12 GB) is idle, because llama.cpp cannot split the model: every user" in household.output
    [result] = check_peer_gpus(household.state, ())
    assert result.remedy == "exo node restart node/desk --trust-local-users"


def test_node_that_refuses_the_trust_option_is_reported(household, monkeypatch):
    def restart(_setup, *options):
        if options:
            raise FailedError("the node has not restarted", "exo doctor")
        household.restart()

    monkeypatch.setattr(GpuSetup, "_restart_node", restart)
    household.follow("nvidia mac", TWO_MACHINES[:2])
    assert household.output.count("warning: the node still lacks --trust-local-users") == 2


def link_installed_build(tag, variant="cuda-12.8"):
    """Make a program that reports `tag` the build that exo has installed."""
    folder = find_paths().llama_builds / f"{tag}-{variant}-01234567"
    folder.mkdir(parents=True)
    write_dated_program(folder, int(tag[1:]))
    folder.with_name("current").symlink_to(folder)


@pytest.mark.parametrize(
    ("tag", "n_offers"), [("b12651", 1), (DEFAULT_RELEASES[-1], 0), (PINNED_RELEASE, 0), ("b99999", 0)]
)
def test_older_build_is_offered_its_upgrade_once(household, home, tag, n_offers):
    link_installed_build(tag)
    (home / "state/gpu-setup-declined").touch()  # A no to 0.9.0 was about another release.
    household.builds["desk"], household.answer = "cuda", lambda _: "n"
    household.follow("nvidia", CHAT)
    household.follow("nvidia", CHAT)
    assert sum("Download llama.cpp" in text for _, text in household.questions) == n_offers
    assert household.output.count("is out of date") == n_offers


def test_last_rocm_build_is_offered_no_other_backend(household):
    link_installed_build("b13468", "rocm-7.2")
    household.builds["desk"] = "cuda"
    household.follow("nvidia", CHAT)
    assert not any("Download llama.cpp" in text for _, text in household.questions)


def test_failed_upgrade_does_not_end_a_chat(household, monkeypatch):
    def fail(*_):
        raise FailedError("the engine is unchanged", "exo doctor")

    monkeypatch.setattr(installer.Installer, "install", fail)
    link_installed_build("b12651")
    household.builds["desk"] = "cuda"
    household.follow("nvidia", CHAT)
    assert "warning: the engine is unchanged" in household.output


@pytest.mark.parametrize(
    ("tag", "builds"), [(None, {"desk": "cpu"}), ("b12651", {"desk": "cpu"}), (PINNED_RELEASE, {})]
)
def test_model_that_needs_a_newer_build_is_offered_one(household, monkeypatch, tag, builds):
    def fail(*_, **__):
        raise BadStateError(f"unknown model architecture: 'qwen4'; {NEEDS_NEWER_LLAMACPP}", "exo engine install")

    if tag:
        link_installed_build(tag, "cpu")
    monkeypatch.setattr(StandInNode, "place", fail)
    household.follow("no-gpu", [("desk", ["place", "qwen3.5-4b"])], ExitCode.BAD_STATE)
    assert household.builds == builds
    assert ("run the command again" in household.output) == bool(builds)


def test_model_that_needs_llama_cpp_is_offered_it(household, monkeypatch):
    def fail(*_, **__):
        raise InfeasibleError("no node has the llamacpp engine", llamacpp_install_hint())

    monkeypatch.setattr(StandInNode, "place", fail)
    household.follow("no-gpu", [("desk", ["place", "qwen3.5-4b", "--engine", "llamacpp"])], ExitCode.INFEASIBLE)
    assert household.builds == {"desk": "cpu"}


def test_missing_library_is_named_and_the_chat_goes_on(household, monkeypatch):
    monkeypatch.setattr(installer, "_can_load", lambda name: "gomp" not in name)
    household.follow("amd", CHAT)
    assert (household.builds, "sudo apt install libgomp1" in household.output) == ({}, True)


def test_failed_installation_ends_a_chat_but_not_a_join(household, monkeypatch):
    def fail(*_):
        raise FailedError("the engine is unchanged", "exo doctor")

    monkeypatch.setattr(installer.Installer, "install", fail)
    household.follow("nvidia", CHAT, ExitCode.FAILED)
    household.follow("nvidia amd", TWO_MACHINES[:2])
    assert (household.downloads, household.output.count("warning: the engine is unchanged")) == (set(), 2)


@pytest.mark.parametrize("command", ["chat -m", "launch claude -m", "place"])
def test_placement_without_a_measurement_warns(household, monkeypatch, command):
    async def refuse(*_):
        return {"accepted": False, "problem": "busy"}

    monkeypatch.setattr("exo_cli.engine.rpc.handlers.speed.SpeedHandlers.measure_speed", refuse)
    monkeypatch.setattr(f"{__name__}.with_speed", lambda facts: facts)
    household.builds["desk"] = "cuda"
    household.follow("two-cards", [("desk", [*command.split(), "qwen3.5-4b"])])
    assert household.output.count("warning: the plan uses estimated speeds for desk") == 1
