"""An ordinary user follows the manual on Debian under qemu, with real systemd, logind, polkit and cgroup v2.

Each check starts from the state that the one before it leaves. Every `guest.run` is an SSH login and a logout.
"""

import json
import os
import platform
import re
import shutil
from pathlib import Path

import pytest

from tests.e2e.virtual_machine import PROGRAMS, USER, VirtualMachine, create_disks
from tests.engine.inference import smollm

pytestmark = [pytest.mark.numerics, pytest.mark.needs("root", "qemu"), pytest.mark.timeout(3 * 3600)]

CGROUP = "/sys/fs/cgroup/user.slice/user-1000.slice/user@1000.service/app.slice/exo.service"
MEMORY_HOG = f"""
import mmap, os
blocks = []
while "oom_kill 0" in open("{CGROUP}/memory.events").read():
    blocks.append(mmap.mmap(-1, 1 << 20, mmap.MAP_PRIVATE | mmap.MAP_POPULATE))
os._exit(0)
"""


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    is_debian = Path("/etc/debian_version").exists() and platform.freedesktop_os_release()["ID"] == "debian"
    if not (is_debian and platform.machine() == "x86_64" and os.getuid() == 0 and all(map(shutil.which, PROGRAMS))):
        pytest.skip("needs root on x86_64 Debian, with " + ", ".join(PROGRAMS))
    folder = tmp_path_factory.mktemp("guest")
    create_disks(folder, {"real.gguf": smollm.gguf_file()})
    machine = VirtualMachine(folder)
    try:
        machine.power_on()
        yield machine
    finally:
        machine.cut_power()
        shutil.rmtree(folder)


def build_request(model):
    body = json.dumps({"model": model, "messages": [{"role": "user", "content": "Hello"}]})
    return f"curl -sS -m 120 http://127.0.0.1:8000/v1/chat/completions -d '{body}' | grep 'I am {model}'"


def place(guest, model):
    guest.run(f"echo token I am {model} > {model}.txt; sync {model}.txt")
    guest.run(f"exo place {model} --engine scripted:$HOME/{model}.txt")


def wait_for_logout(guest):
    guest.wait_for(f"loginctl show-user {USER} | grep -E 'State=(closing|lingering)'")


def list_causes(guest, kind):
    report = json.loads(guest.run("exo replay -o json 2>/dev/null"))["item"]
    return [incident["cause"] for incident in report["incidents"] if incident["kind"] == kind]


def list_locks(guest):
    return sorted(re.findall(r"(?m)^exo .* (idle|sleep) .* block", guest.run("systemd-inhibit --list", "root")))


def read_node_pid(guest):
    return int(guest.run(f"cat /home/{USER}/.local/share/exo-cli/lock", "root"))


def check_detached_node_serves_after_logout(guest):
    output = guest.run("exo node start --detach --serve 8000")
    assert "warning: cannot prevent idle sleep" in output
    place(guest, "first")
    wait_for_logout(guest)
    guest.run(build_request("first"), "root")
    assert list_locks(guest) == ["idle"]
    assert "cannot prevent idle sleep" in guest.run("exo node logs")


def check_service_whose_node_cannot_start_is_not_installed(guest):
    output = guest.run("exo node stop; exo node service install --listen 10.0.2.15:7101", code=1)
    assert "without a cluster secret" in output
    assert guest.run("find .config/systemd -name exo.service") == ""


def check_service_serves_and_stays_awake_after_logout(guest):
    output = guest.run("exo node service install")
    guest.run(re.search(r"hint: (.*polkit.*)", output)[1])
    pid = read_node_pid(guest)
    wait_for_logout(guest)
    guest.wait_for(build_request("first"))
    assert read_node_pid(guest) == pid
    assert list_locks(guest) == ["idle", "sleep"]


def check_service_without_lingering_stops_at_logout_and_returns_at_login(guest):
    guest.run("loginctl disable-linger")
    guest.wait_for("test ! -e /run/user/1000")
    assert list_locks(guest) == []
    guest.run("loginctl enable-linger")
    guest.wait_for(build_request("first"))
    assert "a logout" in list_causes(guest, "node_restarted")[-1]


def check_reboot(guest):
    guest.reboot()
    guest.wait_for(build_request("first"))
    assert list_locks(guest) == ["idle", "sleep"]
    assert "rebooted after a clean shutdown" in list_causes(guest, "node_restarted")[-1]


def check_power_cut_loses_nothing_that_was_just_written(guest):
    # An emulated guest is so slow that the kernel's periodic writeback would hide a missing fsync.
    guest.run("sysctl vm.dirty_writeback_centisecs=0", "root")
    guest.run("exo node service uninstall; rm -r .cache/exo-cli/blas; exo node service install")
    guest.run("systemctl --user set-property exo MemoryMax=2G; sync .config/systemd/user.control/*/*")
    guest.run("exo config set place.timeout 1h")
    place(guest, "second")
    checksums = "find .config .cache/exo-cli/blas -type f | sort | xargs cksum"
    before = guest.run(checksums)
    guest.cut_power()
    guest.power_on()
    guest.wait_for(build_request("first"))
    guest.wait_for(build_request("second"))
    assert guest.run(checksums) == before
    assert "as in a power cut" in list_causes(guest, "node_restarted")[-1]


def check_node_heeds_the_memory_limit_of_its_unit(guest):
    """The limit was set before the power cut, which saves a restart."""
    (node,) = json.loads(guest.run("exo node list -o json 2>/dev/null"))["items"]
    assert node["memory_bytes"] == 2 << 30


def check_memory_kill_of_one_runner_spares_the_node_and_the_other_model(guest):
    node_pid = read_node_pid(guest)
    list_runners = f"pgrep -P {node_pid} -f exo_cli.engine.runner"
    runners = set(guest.run(list_runners, "root").split())
    assert len(runners) == 2
    # The kernel chooses among exo's processes, of which the node is the largest.
    guest.run("systemctl --user set-property exo MemoryMax=512M")
    guest.run(f"echo $$ > {CGROUP}/cgroup.procs; choom -n -1000 -- python3 -c '{MEMORY_HOG}'", "root")
    assert guest.run(f"grep '^oom_kill ' {CGROUP}/memory.events", "root") == "oom_kill 1"
    guest.wait_for(build_request("first"))
    guest.wait_for(build_request("second"))
    assert read_node_pid(guest) == node_pid
    assert len(runners.intersection(guest.run(list_runners, "root").split())) == 1
    assert "out of memory under a cgroup limit of 512" in list_causes(guest, "runner_crashed")[-1]
    guest.run("systemctl --user set-property exo MemoryMax=infinity")


def check_real_model_answers(guest):
    guest.run("sleep 15")  # The node reads its memory limit every 10 seconds.
    guest.run("exo place ./real.gguf --engine llamacpp --context 256")
    assert "Paris" in guest.run(f"exo chat -m ./real.gguf --temperature 0 --max-tokens 8 '{smollm.QUESTION}'")


def check_machine_may_sleep_without_models(guest):
    guest.run("exo delete --all --yes")
    guest.wait_for("! systemd-inhibit --list | grep ^exo")
    assert guest.run("systemctl --user is-active exo") == "active"


def check_service_waits_for_an_address_that_appears_late(guest):
    guest.run("ip address add 10.0.2.99/32 dev lo", "root")
    assert "outside its service" in guest.run("exo node stop; exo cluster init")
    guest.run("exo node stop; exo node service install --listen 10.0.2.99:7101")
    guest.run("ip address del 10.0.2.99/32 dev lo", "root")
    guest.run("systemctl --user restart exo")
    log = f"/home/{USER}/.local/state/exo-cli/node.log"
    guest.wait_for(f"grep 'cannot listen on 10.0.2.99' {log}")
    guest.run("ip address add 10.0.2.99/32 dev lo", "root")
    guest.wait_for(f"sed -n '/cannot listen/,$p' {log} | grep 'listening on 10.0.2.99'")


def check_uninstall_leaves_nothing_running(guest):
    guest.run("exo node service uninstall")
    assert guest.run(f"pgrep -u {USER} python", "root", code=1) == ""


def test_user_follows_the_manual(guest):
    check_detached_node_serves_after_logout(guest)
    check_service_whose_node_cannot_start_is_not_installed(guest)
    check_service_serves_and_stays_awake_after_logout(guest)
    check_service_without_lingering_stops_at_logout_and_returns_at_login(guest)
    check_reboot(guest)
    check_power_cut_loses_nothing_that_was_just_written(guest)
    check_node_heeds_the_memory_limit_of_its_unit(guest)
    check_memory_kill_of_one_runner_spares_the_node_and_the_other_model(guest)
    check_real_model_answers(guest)
    check_machine_may_sleep_without_models(guest)
    check_service_waits_for_an_address_that_appears_late(guest)
    check_uninstall_leaves_nothing_running(guest)
