"""A busy cluster is a healthy one: no condition in 10 minutes of saturated CPUs, long prefills and downloads.

Real nodes in network namespaces serve SmolLM2-135M. The downloads fill a 100 Mbit/s link that
the model's ring shares. EXO_TEST_MINUTES sets another duration.

The runners and the busy loops compete as equals in one cgroup. On an idle machine it fills every core, and beside other
work it gets half as much as one process. The nodes stay outside, where they compete with that work.
"""

import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from tests.e2e import host_faults, link_faults
from tests.e2e.namespaces import Machine, create_lan, enter_namespace
from tests.faults.lan import CHAT, form_cluster, list_runners, place_split
from tests.support.fake_hub import REQUIRED_FILES, SKIP_MODEL_CHECK, WEIGHTS_FILE, FakeHub, make_safetensors, serve_hub

SECONDS = 60 * float(os.environ.get("EXO_TEST_MINUTES", "10"))
DOWNLOAD_BYTES, LINK_KILOBITS = 250 << 20, 100_000
PROMPT_NUMBERS = 1000
"""Each is five tokens."""
WEIGHT_FILES = ("cpu.weight", "cpu.shares")

pytestmark = [pytest.mark.explore, pytest.mark.needs("root"), pytest.mark.model, pytest.mark.timeout(SECONDS + 1200)]


@contextmanager
def saturate_cpus(runner_pids: list[int]) -> Iterator[None]:
    argv = [sys.executable, "-c", f"import time\nend = time.time() + {SECONDS + 60}\nwhile time.time() < end: pass"]
    processes = [subprocess.Popen(argv) for _ in range(os.cpu_count())]
    try:
        with host_faults.child_cgroup("cpu", [*runner_pids, *(process.pid for process in processes)]) as cgroup:
            weight_file = next(file for name in WEIGHT_FILES if (file := cgroup / name).exists())
            weight_file.write_text(str(int(weight_file.read_text()) // 2))
            yield
    finally:
        for process in processes:
            process.kill()
            process.wait()


def start_prefill(machine: Machine, number: int):
    """Send a long prompt whose beginning no cache has."""
    prompt = f"{number}: " + " ".join(str(1000 + each) for each in range(PROMPT_NUMBERS))
    return machine.spawn(*CHAT, "--max-tokens", 8, prompt)


def start_download(machine: Machine, _number: int):
    return machine.spawn_shell("exo models pull org/tiny && exo models rm org/tiny")


def test_busy_cluster_raises_no_alarm(tmp_path, cache):
    with ExitStack() as stack:
        desk, lap = stack.enter_context(create_lan(tmp_path, "desk", "lap", cache=cache))
        hub = FakeHub(files={**REQUIRED_FILES, WEIGHTS_FILE: make_safetensors(DOWNLOAD_BYTES)})
        with enter_namespace(desk.namespace):
            stack.enter_context(serve_hub(hub, desk.ip))
        lap.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url}
        form_cluster(desk, lap)
        place_split(desk, context_tokens=8192)
        stack.enter_context(link_faults.throttle(desk, LINK_KILOBITS))
        stack.enter_context(saturate_cpus([runner.pid for runner in list_runners(desk, lap)]))

        commands = {start: start(lap, 0) for start in (start_prefill, start_download)}
        finished, faults, deadline = Counter(), set(), time.monotonic() + SECONDS
        while time.monotonic() < deadline or len(finished) < len(commands):
            for start, command in commands.items():
                if command.process.poll() is not None:
                    command.wait().ok()
                    finished[start] += 1
                    commands[start] = start(lap, finished[start])
            for machine in (desk, lap):
                faults.update(fault["what"] for fault in machine.call("status")["item"]["faults"])
            time.sleep(2)

        assert faults == set()
        for machine in (desk, lap):
            assert machine.exo("replay", "-o", "json").ok().item["incidents"] == []
