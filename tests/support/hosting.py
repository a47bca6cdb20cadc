"""Declare servers in a home's `servers.toml`, and find their processes."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from tests.e2e.cluster import is_alive, wait_until
from tests.engine.inference.llamacpp_env import require_program
from tests.support.ports import free_port

STAND_IN = Path(__file__).with_name("stand_in_server.py")


def stand_in_command(home, *flags):
    return shlex.join([sys.executable, "-S", str(STAND_IN), "${PORT}", f"tag={home.path}", *flags])


def declare(home, **servers):
    """Write a table for each server. It is served under its own name, with a small budget, unless it says otherwise."""
    lines = []
    for name, table in servers.items():
        lines.append(f"[servers.{name}]")
        values = {"as": name, "ram": "64MiB", "vram": 0} | table
        for key, value in values.items():
            if isinstance(value, dict):
                lines += (f"{key}.{inner} = {json.dumps(text)}" for inner, text in value.items())
            elif value is not None:
                lines.append(f"{key} = {json.dumps(value)}")
    home.paths.servers_file.write_text("\n".join(lines))
    home.paths.servers_file.chmod(0o600)


def find_stand_ins(home):
    """Return the live stand-in servers of a home, and their workers."""
    found = {f"tag={home.path}": [], f"worker-of-{home.path}": []}
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            for argument in found.keys() & process.cmdline():
                if is_alive(process):
                    found[argument].append(process)
    return tuple(found.values())


def count_to(last):
    return "".join(f"{number} " for number in range(1, last + 1))


def build_real_entry(kind, home, gguf, folder, *, context=1024, n_slots=4, threads=1):
    """Return the table of a real server: `llama-server` or a fork, for `gguf`; `ollama`; or `mlx-lm`, for `folder`."""
    if kind == "mlx-lm":
        command = [sys.executable, "-m", "mlx_lm", "server", "--model", str(folder), "--port", "${PORT}"]
        entry = {"command": shlex.join(command), "model": str(folder.resolve()), "context": context}
        # The server cannot list its models unless a Hugging Face cache exists.
        return entry | {"parallel": n_slots, "env": {"HF_HUB_CACHE": str(folder.resolve())}}
    if kind == "ollama":
        return _build_ollama_entry(home, gguf, threads) | {"context": context}
    command = [require_program("llama-server"), "-m", gguf, "-t", threads, "-c", context * n_slots, "-np", n_slots]
    command += ["--jinja", "--port", "${PORT}", "--api-key", "${API_KEY}"]
    return {"command": shlex.join(map(str, command)), "env": {"GGML_VK_VISIBLE_DEVICES": ""}}


def _build_ollama_entry(home, gguf, threads):
    """Import a file into a private store of Ollama, which needs its server for that."""
    if not (program := shutil.which(os.environ.get("OLLAMA", "ollama"))):
        pytest.skip("not run: needs the ollama program")
    variables = {"OLLAMA_NO_CLOUD": "1", "OLLAMA_MODELS": str(home.path / "ollama"), "NO_PROXY": "*"}
    environment = home.environment | variables | {"OLLAMA_HOST": f"127.0.0.1:{free_port()}"}
    modelfile = home.path / "Modelfile"
    modelfile.write_text(f"FROM {gguf.resolve()}\nPARAMETER num_thread {threads}\n")
    create = partial(
        subprocess.run, [program, "create", "small", "-f", modelfile], env=environment, capture_output=True
    )
    with subprocess.Popen([program, "serve"], env=environment, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until(lambda: create(timeout=300).returncode == 0, "Ollama's import", 600)
        finally:
            server.terminate()
    return {"command": shlex.join([program, "serve"]), "env": variables | {"OLLAMA_HOST": "127.0.0.1:${PORT}"}}
