"""Access to the frozen fixtures, and comparisons that allow additions and ignore prose."""

import json
import os
import pty
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import zstandard

from tests.e2e.cluster import Home
from tests.support import fork_server

COMMITS = (
    "579156e",
    "f07effbc",
    "d938b0e8",
    "8d561d0d",
    "01cbafce",
    "b7df1a4d",
    "b0655c3a",
    "590ee9dd",
    "844a74c9",
    "0cd04281",
)
RELEASES = V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9, V0_10 = [
    Path(__file__).parents[1] / "data" / "compat" / commit for commit in COMMITS
]
RELEASE = V0_1
DROPPED_FIELD = re.compile(
    r"\.(defaults_to_tls|llama_rpc\.has_secret|endings(\.[^.]+)?\.(since|path|keep_alive_seconds))\b"
    # The declarations now hold these, or decide them.
    r"|\.placement\.(min_nodes|nodes|node_names|layers|reschedule|is_auto|is_saved)\b"
    r"|^(state)?\.((pending|saved|ended)_placements|declarations)\b"
)
"""The fields that the upgrade to format 10 drops."""
PLUGIN_ENVIRONMENT = {"PYTHONPATH": str(Path(__file__).with_name("plugin"))}
EXO = Path(sys.executable).with_name("exo")


FORMAT_10_FIELD = re.compile(r"\.is_abandoned$|\.limits_logits$|^\.declarations\.[^\[]+\.revision\.specs$")
"""What a state of format 10 does not keep: two flags that nothing reads, and the current specs, which it left empty."""
FORMAT_11_FIELD = re.compile(r"\.limits_logits\b")
"""What a state of format 11 does not keep: a flag that nothing reads."""


def read_fixture_bytes(name, release):
    data = (release / name).read_bytes()
    return zstandard.decompress(data) if name.endswith(".zst") else data


def read_fixture(name, release=V0_1):
    return json.loads(read_fixture_bytes(name, release))


def update_json(file, **values):
    file.write_text(json.dumps(json.loads(file.read_text()) | values))


def restore_home(release, name, root):
    """Return a copy of a released home, which remembers this run's port."""
    path = shutil.copytree(release / name, root / name)
    home = Home(path, root / f"{name}-scratch", forks=True)
    home.environment |= {"EXO_OFFLINE": "1", "EXO_MODELS_READ_ONLY_DIRS": ""}
    update_json(path / "data" / "options.json", listen=home.address)
    return home


def assert_superset(name, entries, releases=RELEASES):
    """Assert that `entries` includes everything that the releases produced, as listed in `surface/NAME.json`."""
    paths = [path for release in releases for path in release.glob(f"surface/{name}.json")]
    assert paths, name
    missing = sorted({entry for path in paths for entry in json.loads(path.read_text("utf-8"))} - set(entries))
    assert not missing, "\n".join([f"missing from {name}:", *missing])


def json_leaves(value, path=""):
    """Yield (path, scalar) pairs. The elements of a list share one path."""
    if isinstance(value, dict):
        for key, child in value.items():
            yield from json_leaves(child, f"{path}.{key}")
    elif isinstance(value, list):
        for child in value:
            yield from json_leaves(child, f"{path}[]")
    else:
        yield path, value


def json_entries(value, path=""):
    """Return the path of each scalar, and `path=value` unless the value is prose (contains a space)."""
    leaves = list(json_leaves(value, path))
    return {key for key, _ in leaves} | {f"{key}={leaf}" for key, leaf in leaves if " " not in str(leaf)}


def assert_keeps_values(actual, released, path="", *, dropped=DROPPED_FIELD):
    """Assert that upgraded JSON has every value of the released JSON, except at the paths that match `dropped`."""
    if isinstance(released, dict):
        for key, value in released.items():
            if not (dropped and dropped.search(f"{path}.{key}")):
                assert_keeps_values(actual.get(key), value, f"{path}.{key}", dropped=dropped)
    elif isinstance(released, list):
        for position, (item, released_item) in enumerate(zip(actual, released, strict=True)):
            assert_keeps_values(item, released_item, f"{path}[{position}]", dropped=dropped)
    else:
        assert actual == released, path


def run_exo(*args, exit_code=0, **variables):
    """Run a command, check its exit code and return its stdout."""
    result = fork_server.run([EXO, *args], env=os.environ | variables, input=b"")
    assert result.returncode == exit_code, result.stdout[-3000:] + result.stderr
    return result.stdout.decode()


def run_exo_json(*args, **options):
    return json.loads(run_exo(*args, "-o", "json", **options))


def run_chat_session(home, text, *options):
    """Type `text` into an interactive `exo chat`, then exit it."""
    controller, terminal = pty.openpty()
    try:
        os.write(controller, f"{text}\n/exit\n".encode())
        command = [EXO, "chat", *options]
        subprocess.run(command, env=home.environment, stdin=terminal, capture_output=True, timeout=60, check=True)
    finally:
        os.close(controller)
        os.close(terminal)


def top_logprobs(home, model, prompt, count=20):
    """Return the logprobs of the most likely first tokens, keyed by token ID as in JSON, and the request's usage."""
    options = "--no-place", "--max-tokens", 1, "--temperature", 0, "--top-logprobs", count
    item = home.exo("chat", "-m", model, *options, "-o", "json", prompt).ok().item
    [first] = item["logprobs"]["content"]
    return {str(each["token_id"]): each["logprob"] for each in first["top_logprobs"]}, item["usage"]


def assert_same_logprobs(actual, released):
    """The CPU kernels round activations to 8 bits, so processors differ slightly."""
    compared = {token: actual.get(token) for token in released}
    assert compared == pytest.approx(released, abs=0.05), f"logprobs {compared} differ from the released {released}"
