"""`exo engine install` with real builds, packaged like llama.cpp's releases and served on loopback."""

import json
import re
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pexpect
import psutil
import pytest

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.system.software.llama_server import PINNED_RELEASE, choose_build, find_rpc_server
from tests.e2e.cluster import wait_until
from tests.e2e.llama_nodes import find_server
from tests.e2e.namespaces import create_lan, enter_namespace
from tests.e2e.rpc_splits import boot, read_instance
from tests.engine.inference.llamacpp_env import (
    BUILT_PREFIX,
    find_program,
    require_lavapipe_env,
    require_rpc_env,
)
from tests.models.model_cache import ModelCache
from tests.support import fake_hub
from tests.support.fake_gpus import FakePc, write_program
from tests.support.first_steps import ONE_MACHINE, TUTORIAL, TWO_MACHINES
from tests.support.llama_releases import ReleaseMirror, name_archive, pack

pytestmark = [pytest.mark.numerics, pytest.mark.needs("root", "llama-rpc"), pytest.mark.timeout(3600)]

MODELS = ModelCache()
SECONDS, TOP = 1200, f"llama-{PINNED_RELEASE}"
QUESTION = "chat", "--temperature", 0, "What is the capital of France? Answer in one sentence."
WRONG_ON_GPU = """#!/bin/sh
case "$*" in *Vulkan0*) set -- "$@" --rope-freq-base 10;; esac
exec "$(dirname "$0")/real-server" "$@"
"""
CARD = "NVIDIA GeForce RTX 3060"
LAVAPIPE_AS_CARD = f"""#!/bin/sh
[ "$1" = --list-devices ] || exec "$(dirname "$0")/real-server" "$@"
# The speed probe must recognize lavapipe, which needs minutes for the model that times a real card.
grep -qa -e --measure-llamacpp /proc/$PPID/cmdline && exec "$(dirname "$0")/real-server" "$@"
"$(dirname "$0")/real-server" "$@" | sed 's/llvmpipe ([^)]*)/{CARD}/'
"""
REPOSITORY = "bartowski/SmolLM2-135M-Instruct-GGUF"


def copy_build(llama_server, folder):
    """Copy the servers and llama.cpp's libraries into one folder. Other libraries stay where they are."""
    folder.mkdir()
    libraries = llama_server.resolve().parent
    own = [file for pattern in ("libggml*.so*", "libllama*.so*", "libmtmd.so*") for file in libraries.glob(pattern)]
    for file in filter(None, (llama_server, find_rpc_server(llama_server), *own)):
        copy = Path(shutil.copy(file, folder, follow_symlinks=False))
        if own and not copy.is_symlink():
            patch_elf("--force-rpath", "--set-rpath", f"$ORIGIN:{BUILT_PREFIX.resolve()}/vulkan/lib", copy)
    return folder


def patch_elf(*arguments):
    subprocess.run([Path(sys.executable).with_name("patchelf"), *arguments], check=True)


@contextmanager
def serve_on(machine):
    """Yield a mirror on the machine's own loopback, which its settings name."""
    with enter_namespace(machine.namespace):
        mirror = ReleaseMirror()
    with mirror:
        machine.exo("config", "set", "engine.install.mirror", mirror.url).ok()
        yield mirror


def add_lavapipe(machine):
    machine.environment |= require_lavapipe_env() | {"GGML_VK_VISIBLE_DEVICES": "0"}
    del machine.environment["EXO_LLAMA_SERVER"]
    (libraries := machine.path / "system-libraries").mkdir()
    (libraries / "libvulkan.so.1").symlink_to(BUILT_PREFIX / "vulkan/lib/libvulkan.so.1")
    machine.environment["LD_LIBRARY_PATH"] = str(libraries)


def list_installed_programs(machine):
    """Return the names of the running programs that belong to the machine's installed builds."""
    paths = (Path(process.info["exe"] or "") for process in psutil.process_iter(["exe"]))
    return [path.name for path in paths if path.is_relative_to(machine.paths.llama_builds)]


def assert_concurrent_answers(machine):
    """Ask for three capitals at once, and check that each client gets its own."""
    capitals = {"Italy": "Rome", "Japan": "Tokyo", "Germany": "Berlin"}

    def ask(country):
        question = QUESTION[-1].replace("France", country)
        return machine.exo(*QUESTION[:-1], "--max-tokens", 12, question, seconds=SECONDS).ok().out

    with ThreadPoolExecutor(len(capitals)) as pool:
        for capital, answer in zip(capitals.values(), pool.map(ask, capitals), strict=True):
            assert capital in answer


def test_script_installs_and_splits_a_gguf_model(tmp_path):
    """The laptop computes on lavapipe if the build has Vulkan."""
    require_rpc_env()
    program = find_program("llama-server")
    rpc_server = find_rpc_server(program).name
    archive = pack(copy_build(program, tmp_path / "build"), TOP)
    with create_lan(tmp_path, "desk", "laptop") as (desk, laptop), pytest.MonkeyPatch.context() as patch:
        add_lavapipe(laptop)
        for name, value in require_lavapipe_env().items():
            patch.setenv(name, value)
        has_vulkan = bool(choose_build(str(program)).devices)
        for machine, options in ((desk, ()), (laptop, ("--backend", "vulkan") if has_vulkan else ())):
            machine.hostname = machine.name
            with serve_on(machine) as mirror:
                mirror.publish({name_archive("cpu"): archive, name_archive("vulkan"): archive})
                machine.exo("engine", "install", *options, seconds=SECONDS).ok()
        join_command = re.search(r"exo cluster join \S+", desk.exo("cluster", "init", seconds=120).ok().out)[0]
        laptop.shell(join_command, 120).ok()
        desk.exo("place", MODELS.gguf("135m", "Q4_K_M"), "--engine", "llamacpp", "--min-nodes", 2, seconds=SECONDS).ok()
        shards = read_instance(desk)["shards"]
        assert (len(shards), any(shard.get("devices") for shard in shards)) == (2, has_vulkan)
        assert [list_installed_programs(machine) for machine in (desk, laptop)] == [["llama-server"], [rpc_server]]
        assert "Paris" in laptop.exo(*QUESTION, seconds=SECONDS).ok().out
        assert_concurrent_answers(laptop)
        desk.exo("delete", read_instance(desk)["instance_id"]).ok()
        wait_until(lambda: not any(map(list_installed_programs, (desk, laptop))), "the servers to exit", 60)


class CatalogHub(fake_hub.FakeHub):
    def handle_request(self, request):
        request.path = request.path.replace(REPOSITORY, "org/tiny")
        super().handle_request(request)


@pytest.fixture
def household(tmp_path, monkeypatch):
    """Two new machines, and a hub with `smollm2`. Lavapipe poses as the card of `desk`."""
    program = find_program("llama-server")
    build = copy_build(program, tmp_path / "build")
    (build / "llama-server").rename(build / "real-server")
    archive = pack(write_program(build / "llama-server", LAVAPIPE_AS_CARD).parent, TOP)
    model = MODELS.gguf("135m", "F16")
    monkeypatch.setattr(fake_hub, "WEIGHTS_FILE", model.name)
    with create_lan(tmp_path, "desk", "laptop") as (desk, laptop), ExitStack() as stack:
        with enter_namespace(desk.namespace):
            hub = stack.enter_context(fake_hub.serve_hub(CatalogHub({model.name: model.read_bytes()}), desk.ip))
        add_lavapipe(desk)
        del desk.environment["CUDA_VISIBLE_DEVICES"]
        (card := FakePc(tmp_path / "card")).set_nvidia(1, CARD, 12288, 12000)
        desk.environment["PATH"] = f"{card.bin}:{desk.environment['PATH']}"
        desk.environment["LD_LIBRARY_PATH"] += f":{card.lib}"
        for machine in (desk, laptop):
            machine.questions, machine.hub = [], hub
            machine.environment |= {"HF_ENDPOINT": hub.url, "no_proxy": "*", "EXO_NODE_START_NAME": machine.name}
            del machine.environment["EXO_MODELS_READ_ONLY_DIRS"]
            machine.environment.pop("HF_HUB_OFFLINE", None)
            mirror = stack.enter_context(serve_on(machine))
            mirror.publish({name_archive("cpu"): archive, name_archive("vulkan"): archive})
        yield {"desk": desk, "laptop": laptop}


def list_timed_devices(machine):
    [node] = machine.call("state")["item"]["nodes"].values()
    return {speed["device_id"] for speed in node["facts"].get("llamacpp_speeds", ())}


def accept_offers(machine, argv):
    """Run a command on a terminal, unable to create namespaces as on Ubuntu 24.04, and return the running process."""
    restricted = "netns", "exec", machine.namespace, "setpriv", "--bounding-set", "-sys_admin,-setfcap"
    child = pexpect.spawn(
        "ip", [*restricted, str(machine.program), *argv], SECONDS, env=machine.environment, encoding="utf-8"
    )
    child.logfile_read = sys.stdout
    while (index := child.expect([r"(Download|Trust) [^\n]*\[y/N\]", r"q to (quit):", "/help", pexpect.EOF])) < 2:
        machine.questions.append(child.match[1])
        if child.match[1] == "quit" and "EXO_SKIP_SPEED_PROBE" not in machine.environment:
            # Lavapipe can take longer than the menu waits.
            wait_until(lambda: time.sleep(1) or list_timed_devices(machine) == {"cpu", "nvidia0"}, "the speeds", 300)
        child.sendline(("y", "smollm2")[index])
    if child.after is pexpect.EOF:
        child.close()
        assert child.exitstatus == 0, argv
    return child


def assert_on_the_card(desk, n_nodes):
    shards = read_instance(desk)["shards"]
    assert [part["device_id"] for shard in shards for part in shard.get("devices", ())] == ["nvidia0"]
    assert len(shards) == n_nodes
    assert "Paris" in desk.exo(*QUESTION, seconds=SECONDS).ok().out
    assert_concurrent_answers(desk)
    assert {item["model"] for item in json.loads(desk.exo("models", "-o", "json").out)["items"]} == {
        f"{REPOSITORY}:F16"
    }
    assert desk.hub.served_bytes // MODELS.gguf("135m", "F16").stat().st_size == 1


def test_readme_chat_ends_on_the_gpu(household):
    name, argv = ONE_MACHINE[0]
    del household[name].environment["EXO_SKIP_SPEED_PROBE"]
    with accept_offers(household[name], argv):
        assert_on_the_card(household[name], 1)
    assert household[name].questions == ["Download", "quit"]


@pytest.mark.parametrize(("steps", "sizes"), [(TWO_MACHINES, [2]), (TUTORIAL, [1, 2])], ids=["readme", "tutorial"])
def test_two_machines_end_on_the_gpu(household, steps, sizes):
    """`smollm2` stands for the README's larger model."""
    require_rpc_env()
    invitation, unchecked = "", list(sizes)
    for name, argv in steps:
        words = [invitation if "@" in word else word.replace("qwen3-4b", "smollm2") for word in argv]
        if match := re.search(r"exo cluster join (\S+)", accept_offers(household[name], words).before):
            invitation = match[1]
        if argv[0] in ("ps", "place"):
            assert_on_the_card(household["desk"], unchecked.pop(0))
    assert not unchecked
    assert [machine.questions for machine in household.values()] == [["Download"]] * 2


@pytest.fixture
def pc(tmp_path):
    """A machine with lavapipe, a mirror, and the tests' build in `build`."""
    with create_lan(tmp_path, "pc") as (pc,), serve_on(pc) as mirror:
        add_lavapipe(pc)
        pc.mirror, pc.build = mirror, copy_build(BUILT_PREFIX / "bin/llama-server", tmp_path / "build")
        yield pc


def install_vulkan(pc, archive):
    pc.mirror.publish({name_archive("vulkan"): archive})
    return pc.exo("engine", "install", "--backend", "vulkan", seconds=SECONDS)


def test_failures_leave_the_working_engine(pc):
    """tests/commands/test_engine.py has the failures of a download."""
    archive, command = pack(pc.build, TOP), ("engine", "install", "--backend", "vulkan")
    result = install_vulkan(pc, archive).ok()
    assert "the self-test passed on cpu, vulkan0" in result.err
    working = Path(result.out.strip())

    (pc.build / "LICENSE").touch()
    pc.mirror.publish({name_archive("vulkan"): pack(pc.build, TOP)})
    interrupted = pc.spawn(*command)
    wait_until(lambda: "testing" in interrupted.err, "the self-test", SECONDS)
    interrupted.process.send_signal(signal.SIGINT)
    interrupted.wait().failed(-signal.SIGINT, "interrupted")

    (pc.build / "llama-server").rename(pc.build / "real-server")
    write_program(pc.build / "llama-server", WRONG_ON_GPU)
    install_vulkan(pc, pack(pc.build, TOP)).failed(ExitCode.FAILED, "failed on vulkan0: wrong logits")
    patch_elf("--add-needed", "libabsent.so.1", pc.build / "real-server")
    install_vulkan(pc, pack(pc.build, TOP)).failed(ExitCode.FAILED, "libabsent.so.1: cannot open shared object file")

    assert sorted(entry.name for entry in pc.paths.llama_builds.iterdir()) == [working.parent.name, "current"]
    assert f"llamacpp runs {working}" in pc.exo("doctor", seconds=120).out


def test_running_node_switches_at_its_restart(pc):
    boot(pc, "--device", "cpu")
    result = install_vulkan(pc, pack(pc.build, TOP)).ok()
    assert "hint: exo node restart" in result.err
    pc.exo("node", "restart", seconds=120).ok()
    pc.exo("place", MODELS.gguf("135m", "F16"), "--engine", "llamacpp", "--context", 512, seconds=SECONDS).ok()
    assert find_server(pc).exe() == result.out.strip()
    assert "Paris" in pc.exo(*QUESTION, seconds=SECONDS).ok().out


def test_llama_on_path_serves_a_model(pc, tmp_path):
    script = f'#!/bin/sh\n[ "$1" = serve ] && shift && exec {pc.build}/llama-server "$@"\n'
    pc.environment["PATH"] = f"{write_program(tmp_path / 'bin/llama', script).parent}:{pc.environment['PATH']}"
    boot(pc, "--device", "cpu")
    pc.exo("place", MODELS.gguf("135m", "F16"), "--engine", "llamacpp", "--context", 512, seconds=SECONDS).ok()
    assert find_server(pc).exe() == str(pc.build / "llama-server")
    assert "Paris" in pc.exo(*QUESTION, seconds=SECONDS).ok().out
