"""`exo batch` under faults, with a real model, and its memory.

The environment variable ROWS sets the job's size, and REFERENCE a file that keeps the undisturbed output between runs.
"""

import base64
import io
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from PIL import Image

from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.embedding_reference import DATA, TINY_TEXTS
from tests.models.nodes import peak_rss_bytes
from tests.support.tiny_architectures import write_tiny_model

NEEDS = ("root",)

N_ROWS, TIMEOUT_SECONDS = int(os.environ.get("ROWS", "1000")), 1800
THINGS = ("river", "stone", "market", "winter", "engine", "garden", "paper")
pytestmark = pytest.mark.timeout(2 * TIMEOUT_SECONDS)


def write_prompts(path, count):
    prompts = [f"Describe {THINGS[number % len(THINGS)]} {number}." for number in range(count)]
    path.write_text("\n".join(prompts))
    return prompts


def count_lines(path):
    return path.read_bytes().count(b"\n") if path.exists() else 0


def read_jsonl(path):
    return [json.loads(line) for line in path.read_bytes().splitlines()]


@pytest.mark.model
def test_output_is_the_same_after_a_node_the_master_and_the_command_are_killed(new_home, tmp_path, record_metric):
    prompts, out = write_prompts(tmp_path / "in", N_ROWS), tmp_path / "out"
    reference = Path(os.environ.get("REFERENCE") or tmp_path / "reference")
    command = ("batch", tmp_path / "in", "-m", "smollm2", "--seed", 1, "--temperature", 0.8, "--max-tokens", 8)
    master, worker, entry = homes = [new_home() for _ in range(3)]
    master.start("--threads", 1)
    place = ("place", "smollm2", "--engine", "mlx", "--context", 1024)
    master.exo(*place, seconds=TIMEOUT_SECONDS).ok()
    master.exo(*command, "--out", reference, seconds=TIMEOUT_SECONDS).ok()
    node_ids = [home.start("--threads", 1, peer=master)["node_id"] for home in (worker, entry)]
    for placing in [master.spawn(*place, "--new", "--nodes", node_id) for node_id in node_ids]:
        placing.wait(TIMEOUT_SECONDS).ok()
    job = entry.spawn(*command, "--out", out)

    def wait_for_rows(fraction):
        wait_until(lambda: count_lines(out) >= fraction * N_ROWS, f"{fraction:.0%} of the rows", TIMEOUT_SECONDS)
        assert job.process.poll() is None, job.wait()

    wait_for_rows(0.1)
    worker.kill()
    entry.exo(*command, "--out", out).failed(11, "another exo batch")
    wait_for_rows(0.4)
    assert entry.call("status")["item"]["master"] == master.show()["node_id"]
    master.kill()
    wait_for_rows(0.8)
    job.process.kill()
    job.process.wait()
    os.truncate(out, out.stat().st_size - 20)
    entry.exo(*command, "--out", out, seconds=TIMEOUT_SECONDS).failed(0, "rows are already done")

    assert [record["input"]["line"] for record in read_jsonl(out)] == prompts
    assert out.read_bytes() == reference.read_bytes()
    assert not any(home.find_files_containing(b"Describe river") for home in homes)
    tasks = [event["task"] for event in entry.events("TaskCreated")]
    n_migrated = sum("migration" in task for task in tasks)
    assert n_migrated
    record_metric("different answers", str(len({record["output"] for record in read_jsonl(out)})))
    record_metric("rows that migrated", str(n_migrated))


@pytest.mark.model
def test_schema_and_context_overflow_on_llamacpp(new_home, tmp_path):
    home, schema = new_home(), {"enum": ["yes", "no"]}
    home.environment |= require_llamacpp_env()
    home.start()
    home.exo("place", "smollm2", "--engine", "llamacpp", "--context", 1024).ok()
    (tmp_path / "schema").write_text(json.dumps(schema))
    rows = "\n".join([*THINGS * 3, "word " * 2000])
    options = ("--template", "Is this alive? {line}", "--json-schema", tmp_path / "schema", "--max-tokens", 32)
    home.exo("batch", "-", "--out", tmp_path / "out", *options, stdin=rows).failed(7, "<stdin>:22: ", "1 of 22 rows")
    *answers, too_long = read_jsonl(tmp_path / "out")
    assert {json.loads(record["output"]) for record in answers} <= {"yes", "no"}
    assert too_long["error"]["code"] == "context_overflow"


def test_embeddings_on_a_temporary_node_equal_those_of_exo_embed(new_home, tmp_path):
    home, text = new_home(), "\n".join(TINY_TEXTS)
    home.exo("batch", "-", "--out", tmp_path / "out", "--embed", "-m", DATA / "bert", stdin=text).ok()
    expected = map(json.loads, home.exo("embed", "-m", DATA / "bert", stdin=text).ok().out.splitlines())
    for record, row in zip(read_jsonl(tmp_path / "out"), expected, strict=True):
        assert record["output"] == pytest.approx(row["embedding"], abs=1e-5)
        assert (record["finish_reason"] == "length") == row["truncated"]


def test_other_weights_repeat_the_rows_and_another_name_does_not(new_home, tmp_path):
    home, model = new_home(), write_tiny_model(tmp_path / "tiny", "llama")
    home.start()

    def run(model):
        options = ("--max-tokens", 4, "--logit-bias", "97=100")
        return home.exo("batch", "-", "--out", tmp_path / "out", "-m", model, *options, stdin="a", seconds=600)

    run(model).ok()
    time.sleep(2)  # The error of a process's start time.
    with (model / "model.safetensors").open("r+b") as file:
        file.seek(-4, os.SEEK_END)
        file.write(b"\0\0\0\x3f")
    run(model).failed(11, "changed after it was loaded", "exo stop tiny")
    home.exo("stop", "tiny").ok()
    assert "already done" not in run(model).ok().err
    assert "already done" in run(model.rename(tmp_path / "renamed")).ok().err


def test_replica_of_a_model_placed_before_the_cluster_grew_is_not_other_weights(new_home, tmp_path):
    """A lone node does not hash what it places, so the second node knows the first replica only by name."""
    first, second, model = new_home(), new_home(), write_tiny_model(tmp_path / "tiny", "llama")
    first.start()
    unhashed_id = first.exo("place", model, "-o", "json").ok().item["instance_id"]
    second.start(name="second", peer=first)
    command = ("batch", "-", "-m", "tiny", "--max-tokens", 4, "--logit-bias", "97=100")
    job = second.spawn(*command, "--out", tmp_path / "long", stdin="\n".join(map(str, range(30_000))))
    wait_until(lambda: count_lines(tmp_path / "long"), "some rows")
    first.exo("place", model, "--new", "--nodes", "second", seconds=600).ok()
    assert job.process.poll() is None, job.wait()
    wait_until(lambda: "warning: cannot tell whether a new replica" in job.err, "the notice")
    job.process.kill()

    second.exo(*command, "--out", tmp_path / "out", stdin="a").failed(0, "cannot tell whether the replicas")
    first.delete(unhashed_id)
    second.exo(*command, "--out", tmp_path / "out", stdin="a").failed(0, "already done")


def test_rerank_request(new_home, tmp_path):
    row = json.dumps({"custom_id": "a", "url": "/v1/rerank", "body": {"query": "a", "documents": ["b", "c"]}})
    options = ("--out", tmp_path / "out", "-m", DATA / "modernbert-reranker")
    new_home().exo("batch", "-", *options, stdin=row, seconds=600).ok()
    [record] = read_jsonl(tmp_path / "out")
    assert {result["index"] for result in record["response"]["body"]["results"]} == {0, 1}


def test_image_requests(new_home, script, tmp_path):
    home, buffer = new_home(), io.BytesIO()
    Image.new("RGB", (64, 64)).save(buffer, "PNG")
    png = base64.b64encode(buffer.getvalue()).decode()
    home.start(engine=script(f"image {png}"))
    bodies = {"generations": {}, "edits": {"images": [{"image_url": f"data:image/png;base64,{png}"}]}}
    rows = [{"custom_id": k, "url": f"/v1/images/{k}", "body": {"prompt": "a", **v}} for k, v in bodies.items()]
    home.exo("batch", "-", "--out", tmp_path / "out", "-m", "paint", stdin="\n".join(map(json.dumps, rows))).ok()
    assert [record["response"]["body"]["data"] for record in read_jsonl(tmp_path / "out")] == [[{"b64_json": png}]] * 2


@pytest.fixture
def small_disk(tmp_path):
    """A file system of 64 KiB."""
    (path := tmp_path / "disk").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", path], capture_output=True).returncode:
        pytest.skip("not run: needs to mount a tmpfs")
    yield path
    subprocess.run(["umount", path], check=True)


def test_full_disk_and_restart_of_the_own_node_lose_nothing(new_home, script, tmp_path, small_disk):
    home, prompts, out = new_home(), write_prompts(tmp_path / "in", 400), small_disk / "out"
    home.start(engine=script("seats 4", "sleep 0.02", "echo"))
    command = ("batch", tmp_path / "in", "--out", out, "-m", "echo")
    job = home.spawn(*command)
    wait_until(lambda: count_lines(out) > 20, "some rows")
    home.kill()
    home.start()
    job.wait().failed(1, "No space left on device")
    assert 20 < len(read_jsonl(out)) < 400
    for size, code in (("128k", 1), ("256k", 0)):  # The first has room for the rows, but not for sorting them.
        subprocess.run(["mount", "-o", f"remount,size={size}", small_disk], check=True)
        home.exo(*command).failed(code)
        assert sorted(record["output"] for record in read_jsonl(out)) == sorted(prompts)
    assert ([record["output"] for record in read_jsonl(out)], os.listdir(small_disk)) == (prompts, ["out"])  # noqa: PTH208


@pytest.mark.skipif(sys.platform != "linux", reason="not run: needs the peak RSS from /proc")
@pytest.mark.release_only
def test_memory_is_flat(new_home, script, tmp_path, record_metric):
    """Each job is stopped after ROWS rows. With ROWS=300000, both run to their end."""
    home, peaks = new_home(forks=False), []
    home.start("--no-fsync", engine=script("seats 16", "echo"))
    for count in (30_000, 300_000):
        write_prompts(tmp_path / "in", count)
        out = tmp_path / f"out-{count}"
        job, peak = home.spawn("batch", tmp_path / "in", "--out", out, "-m", "echo"), 0
        process = psutil.Process(job.process.pid)
        wait_until(lambda job=job: "rows: " in job.err, "progress")
        record_metric(f"CPU time until progress, {count:,} rows", f"{sum(process.cpu_times()[:2]):.1f} s")
        while count <= N_ROWS or count_lines(out) < N_ROWS:
            peak = max(peak, peak_rss_bytes(process))
            try:
                assert job.process.wait(0.5) == 0, job.wait()
                break
            except subprocess.TimeoutExpired:
                continue
        job.process.kill()
        peaks.append(peak)
        record_metric(f"peak RSS, {count:,} rows", f"{peak / 2**20:.1f} MiB")
    assert peaks[1] - peaks[0] < 8 << 20
