"""Each command of the README gives the same result whether its streams are terminals, pipes or files.

Only the model and the addresses are replaced. A seed draws the three streams of each command.
"""

import csv
import json
import os
import pty
import signal
import subprocess
import sys
import termios
import threading
import urllib.request
from contextlib import ExitStack, suppress
from itertools import product
from pathlib import Path
from random import Random

import pytest

from tests.e2e.cluster import TIMEOUT_SECONDS, wait_until
from tests.support import fork_server
from tests.support.first_steps import ONE_MACHINE, TWO_MACHINES, WITHOUT_SETUP
from tests.support.ports import free_port
from tests.support.tiers import sample

pytestmark = pytest.mark.long
STREAMS = list(product(("terminal", "pipe", "file"), repeat=3))
README_MODEL, MODEL = "qwen3-4b", "scripted"
ANSWER = '"good"'
AGENT = """
import json, os, urllib.request
body = {"model": os.environ["ANTHROPIC_MODEL"], "max_tokens": 9, "messages": [{"role": "user", "content": "hi"}]}
headers = {"x-api-key": os.environ["ANTHROPIC_AUTH_TOKEN"], "content-type": "application/json"}
request = urllib.request.Request(os.environ["ANTHROPIC_BASE_URL"] + "/v1/messages", json.dumps(body).encode(), headers)
print(json.load(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request))["content"][0]["text"])
"""


class Command:
    """A running `exo` whose stdin, stdout and stderr are of the given kinds. The terminal has 80 columns."""

    def __init__(self, home, argv, kinds, text=""):
        self.kinds = kinds
        self.label = f"exo {' '.join(argv)} with {kinds}"
        self._received = dict.fromkeys(("terminal", "stdout", "stderr"), b"")
        self._readers = []
        self._files = {}
        self._keyboard, terminal = pty.openpty()
        termios.tcsetwinsize(terminal, (24, 80))
        self._start_reader("terminal", os.dup(self._keyboard))
        with ExitStack() as stack:
            stack.callback(os.close, terminal)
            streams = {}
            for name, kind in zip(("stdin", "stdout", "stderr"), kinds, strict=True):
                streams[name] = terminal if kind == "terminal" else self._open(home, name, kind, text, stack)
            self.process = fork_server.spawn(
                [home.program, *argv], env=home.environment | {"TERM": "xterm"}, start_new_session=True, **streams
            )

    def _open(self, home, name, kind, text, stack):
        if kind == "file":
            self._files[name] = path = home.path / name
            path.write_text(text if name == "stdin" else "")
            return stack.enter_context(path.open("rb" if name == "stdin" else "ab"))
        read_end, write_end = os.pipe()
        if name == "stdin":
            os.write(write_end, text.encode())
            os.close(write_end)
            stack.callback(os.close, read_end)
            return read_end
        self._start_reader(name, read_end)
        stack.callback(os.close, write_end)
        return write_end

    def _start_reader(self, name, fd):
        def read():
            with suppress(OSError):  # Linux reports the end of a terminal as an error.
                while data := os.read(fd, 65536):
                    self._received[name] += data
            os.close(fd)

        self._readers.append(threading.Thread(target=read, daemon=True))
        self._readers[-1].start()

    def read(self, name):
        if name in self._files:
            return self._files[name].read_text()
        is_terminal = self.kinds[1 if name == "stdout" else 2] == "terminal"
        return self._received["terminal" if is_terminal else name].decode(errors="replace")

    def type(self, keys):
        os.write(self._keyboard, keys.encode())

    def finish(self, *codes):
        """Wait for a successful exit, and return stdout. No escape code may have reached a pipe or file."""
        try:
            code = self.process.wait(TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            code = None
        os.close(self._keyboard)
        for reader in self._readers:
            reader.join(TIMEOUT_SECONDS)
        assert code in (0, *codes), (self.label, self.read("stdout"), self.read("stderr"))
        for name, kind in zip(("stdout", "stderr"), self.kinds[1:], strict=True):
            assert kind == "terminal" or "\x1b" not in self.read(name), self.label
        return self.read("stdout")


def ask_server(port):
    """Return the answer of a server, or None if it is not listening yet."""
    body = json.dumps({"model": MODEL, "messages": [{"role": "user", "content": "hi"}]}).encode()
    url = f"http://127.0.0.1:{port}/v1/chat/completions"
    request = urllib.request.Request(url, body, {"content-type": "application/json"})
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return json.load(response)["choices"][0]["message"]["content"]
    except urllib.error.URLError as error:
        if not isinstance(error.reason, ConnectionRefusedError):
            raise
        return None


def check_chat(home, argv, kinds):
    n_saved = len(home.exo("history", "-o", "json").ok().items)
    command = Command(home, argv, kinds, "hi\n")
    if kinds[0] == "terminal":
        command.type("hi\n/exit\n")
    out = command.finish()
    assert "good" in out if kinds[1] == "terminal" else out == f"{ANSWER}\n", command.label
    assert len(home.exo("history", "-o", "json").ok().items) == n_saved + ("terminal" in kinds), command.label


def check_launch(home, argv, kinds):
    command = Command(home, argv, kinds)
    out = command.finish()
    assert ANSWER in out if kinds[1] == "terminal" else out == f"{ANSWER}\n", command.label


def check_serve(home, argv, kinds):
    port = free_port()
    command = Command(home, [*argv, "--listen", f"127.0.0.1:{port}"], kinds)
    try:
        assert wait_until(lambda: ask_server(port), "the server") == ANSWER, command.label
    finally:
        command.process.terminate()
        command.finish(-signal.SIGTERM)


def check_batch(home, argv, kinds):
    Path("reviews.csv").write_text("text\nFine.\nGreat.\n")
    command = Command(home, argv, kinds)
    out = command.finish()
    assert kinds[1] == "terminal" or out == "", command.label
    assert "good 2, bad 0" in command.read("stderr"), command.label
    with Path("labels.csv").open(encoding="utf-8-sig") as file:
        assert [row["output"] for row in csv.DictReader(file)] == ["good", "good"]


def check_place(home, argv, kinds):
    command = Command(home, argv, kinds)
    try:
        command.finish()
        assert [item["status"] for item in home.exo("ps", "-o", "json").ok().items] == ["ready"], command.label
    finally:
        home.exo("node", "stop")


CHECKS = {"chat": check_chat, "run": check_chat, "launch": check_launch, "serve": check_serve, "batch": check_batch}
CHECKS["place"] = check_place


@pytest.fixture
def make_home(new_home, script, tmp_path, monkeypatch):
    """Return a factory of homes without a node, in which any model answers `ANSWER` and `claude` asks once."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "claude").write_text(f"#!{sys.executable}\n{AGENT}")
    (tmp_path / "claude").chmod(0o755)
    homes = []

    def make():
        homes.append(home := new_home())
        home.environment["EXO_ENGINE"] = f"scripted:{script(f'token {json.dumps(ANSWER)}')}"
        home.environment["PATH"] = f"{tmp_path}:{home.environment['PATH']}"
        home.environment["EXO_CHAT_MODEL"] = home.environment["EXO_LAUNCH_MODEL"] = MODEL
        return home

    yield make
    for home in homes:
        if home.show() is not None:
            home.exo("node", "stop")  # A temporary node may exit first.


def draw_streams(seed, argv):
    """Return a command's streams. Over the seeds 0 to 26, each command gets every combination."""
    return Random(argv[0] + argv[-1]).sample(STREAMS, len(STREAMS))[seed]


def replace_model(argv):
    return [MODEL if word == README_MODEL else word for word in argv]


SEEDS = sample(range(len(STREAMS)), 0, rest=pytest.mark.explore)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("argv", [argv for _, argv in ONE_MACHINE + WITHOUT_SETUP], ids=lambda argv: argv[0])
@pytest.mark.sweep(3)
def test_one_machine(make_home, argv, seed):
    CHECKS[argv[0]](make_home(), replace_model(argv), draw_streams(seed, argv))


@pytest.mark.parametrize("seed", SEEDS)
def test_two_machines(make_home, seed):
    homes = {"desk": make_home(), "laptop": make_home()}
    port = free_port()
    outputs = {}
    for machine, original in TWO_MACHINES:
        argv = [str(port) if word == "8000" else word for word in replace_model(original)]
        if argv[0] == "cluster":
            argv += ["--listen", homes[machine].address]
        if argv[1] == "join":
            argv[2] = next(word for word in outputs["cluster init"].split() if "@" in word)
        command = Command(homes[machine], argv, draw_streams(seed, original))
        command.type("n\n")  # At a terminal, exo may offer to download llama.cpp.
        outputs[" ".join(argv[:2])] = command.finish()
    assert len(homes["laptop"].nodes()) == 2
    assert wait_until(lambda: ask_server(port), "the server") == ANSWER
    assert MODEL in outputs["replay --why"]
