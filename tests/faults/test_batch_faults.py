"""An `exo batch` job loses no row when its nodes die, its command is killed or its disk fills."""

import os
import subprocess

import pytest

from tests.e2e.cluster import wait_until
from tests.support.batch_jobs import ENDLESS_ROWS, count_lines, read_jsonl, wait_for_answers, write_prompts

TIMEOUT_SECONDS = 600
pytestmark = [pytest.mark.slow, pytest.mark.timeout(3 * TIMEOUT_SECONDS)]


@pytest.mark.model
def test_output_is_the_same_after_a_node_the_master_and_the_command_are_killed(new_home, tmp_path):
    source, out, reference = tmp_path / "in", tmp_path / "out", tmp_path / "reference"
    command = ("batch", source, "-m", "smollm2", "--seed", 1, "--temperature", 0.8, "--max-tokens", 8)
    place = ("place", "smollm2", "--engine", "mlx", "--context", 1024)
    master, worker, entry = homes = [new_home() for _ in range(3)]
    master.start("--threads", 1)
    master.exo(*place, seconds=TIMEOUT_SECONDS).ok()
    node_ids = [home.start("--threads", 1, peer=master)["node_id"] for home in (worker, entry)]
    for placing in [master.spawn(*place, "--new", "--nodes", node_id) for node_id in node_ids]:
        placing.wait(TIMEOUT_SECONDS).ok()
    prompts = write_prompts(source, ENDLESS_ROWS)
    job = entry.spawn(*command, "--out", out)

    def wait_for_started_rows():
        """Wait until a new row has finished, and every earlier one too."""
        wait_for_answers(job, out, prompts[: len(entry.events("TaskCreated")) + 1])

    wait_until(lambda: count_lines(out) > 8, "the first rows", TIMEOUT_SECONDS)
    worker.kill()
    entry.exo(*command, "--out", out).failed(11, "another exo batch")
    wait_for_started_rows()
    assert entry.call("status")["item"]["master"] == master.show()["node_id"]
    master.kill()
    wait_for_started_rows()
    job.process.kill()
    job.process.wait()

    # Shorten the job, so that it ends a few rows after the last one that has finished.
    last_prompt = max(record["input"]["line"] for record in read_jsonl(out))
    prompts = write_prompts(source, prompts.index(last_prompt) + 8)
    os.truncate(out, out.stat().st_size - 20)
    entry.exo(*command, "--out", out, seconds=TIMEOUT_SECONDS).failed(0, "rows are already done")
    entry.exo(*command, "--out", reference, seconds=TIMEOUT_SECONDS).ok()

    assert [record["input"]["line"] for record in read_jsonl(out)] == prompts
    assert out.read_bytes() == reference.read_bytes()
    assert not any(home.find_files_containing(b"Describe river") for home in homes)
    assert any("migration" in event["task"] for event in entry.events("TaskCreated"))


@pytest.fixture
def small_disk(tmp_path):
    """A file system of 64 KiB."""
    (path := tmp_path / "disk").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", path], capture_output=True).returncode:
        pytest.skip("not run: needs to mount a tmpfs")
    yield path
    subprocess.run(["umount", path], check=True)


@pytest.mark.needs("root")
def test_full_disk_and_restart_of_the_own_node_lose_nothing(new_home, script, tmp_path, small_disk):
    home, prompts, out = new_home(), write_prompts(tmp_path / "in", 400), small_disk / "out"
    blocked = tmp_path / "blocked"
    home.start(engine=script("echo", "request 21:", f"once {blocked} block", "echo"))
    command = ("batch", tmp_path / "in", "--out", out, "-m", "echo")
    job = home.spawn(*command)
    wait_until(blocked.exists, "the 21st row")
    home.kill()
    home.start()
    job.wait().failed(1, "No space left on device")
    assert 20 < len(read_jsonl(out)) < 400
    for size, code in (("128k", 1), ("256k", 0)):  # The first has room for the rows, but not for sorting them.
        subprocess.run(["mount", "-o", f"remount,size={size}", small_disk], check=True)
        home.exo(*command).failed(code)
        assert sorted(record["output"] for record in read_jsonl(out)) == prompts
    assert [record["output"] for record in read_jsonl(out)] == prompts
    assert list(small_disk.iterdir()) == [out]
