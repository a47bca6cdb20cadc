"""A released node that keeps running during an upgrade can still drive the subprocesses that it spawns."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from exo_cli.engine.system.hardware import install_fingerprint, probe_backends
from tests.compat.fixtures import RELEASE, V0_3, V0_4, assert_superset, json_entries, read_fixture
from tests.support.fake_hub import FakeHub, serve_hub

MODEL_DIR = RELEASE / "home" / "models" / "org--tiny"


@contextmanager
def spawn_module(role, *args, cwd=MODEL_DIR, **variables):
    command = [sys.executable, "-P", "-m", read_fixture("surface/subprocesses.json")[role], *map(str, args)]
    with subprocess.Popen(
        command, env=os.environ | variables, cwd=cwd, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "cwd"),
    [(RELEASE, MODEL_DIR), (V0_3, V0_3 / "home" / "models"), (V0_4, V0_3 / "home" / "models")],
    ids=["579156e", "d938b0e8", "8d561d0d"],
)
def test_runner_accepts_released_flags_and_frames(tmp_path, release, cwd):
    flags = ("--cache", tmp_path, "--prefixes", tmp_path, 1 << 30, "--cpu-dtype", "stored", "--trust-remote-code")
    with spawn_module("runner", *flags, cwd=cwd) as runner:
        runner.stdin.write((release / "messages" / "runner-session.jsonl").read_bytes())
        runner.stdin.flush()
        result = next(frame for frame in map(json.loads, runner.stdout) if frame["type"] == "Done")
        runner.stdin.write(b'{"type":"Stop"}\n')
        runner.stdin.flush()
        assert runner.wait(60) == 0
    assert (result["reason"], result["usage"]["tokens"]) == ("length", 2)


@pytest.mark.long
def test_runner_probe():
    with spawn_module("runner", "--probe") as runner:
        report = json.load(runner.stdout)
    assert [type(report[key]) for key in ("backends", "engines", "memory")] == [list, list, dict]


def test_probe_cache(tmp_path):
    cached = read_fixture("caches/backends.json") | {"installed": install_fingerprint()}
    (tmp_path / "backends.json").write_text(json.dumps(cached))
    assert probe_backends(tmp_path).bytes_per_second == cached["found"]["bytes_per_second"]


@pytest.mark.long
def test_hub_frames_and_manifest(tmp_path):
    files = {path.name: path.read_bytes() for path in MODEL_DIR.glob("[!.]*")}
    requests = {
        "config": ("config", "org/tiny"),
        "files": ("files", "org/tiny", "0:1+code", tmp_path),
        "search": ("search", "tiny"),
        "missing": ("config", "org/missing"),
    }
    entries = set()
    for name, args in requests.items():
        hub = FakeHub(
            files=files, search_results=[{"id": "org/tiny", "downloads": 1}], status=404 if name == "missing" else None
        )
        with serve_hub(hub), spawn_module("hub", *args, HF_ENDPOINT=hub.url) as process:
            output = process.stdout.read().decode().replace(str(tmp_path), "FOLDER").replace(hub.url, "URL")
        # Only the last frame of each kind: intermediate progress depends on timing.
        frames = {kind: body for line in output.splitlines() for kind, body in json.loads(line).items()}
        entries |= json_entries(frames, name)
    entries |= json_entries(json.loads((tmp_path / ".exo-files.json").read_text()), "manifest")
    assert_superset("hub", entries)
