"""Checkpoints, GGUF files and the outputs of reference programs, made on first use and kept between runs.

Tests that run side by side share the cache, so each entry is written under a lock and appears only when complete.
"""

import hashlib
import inspect
import os
import pickle
import re
import subprocess
import tempfile
from functools import cache
from pathlib import Path

from gguf import GGUFReader
from huggingface_hub import snapshot_download

from exo_cli.engine.system.filesystem.files import create_once
from tests.engine.inference.llamacpp_env import require_program
from tests.models.gguf_writer import write_f16_gguf
from tools.cpu import describe_cpu

REPOS = {
    "135m": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "360m": "HuggingFaceTB/SmolLM2-360M-Instruct",
    "1.7b": "HuggingFaceTB/SmolLM2-1.7B-Instruct",
    "3b": "HuggingFaceTB/SmolLM3-3B",
    "granite-moe": "ibm-granite/granite-3.1-1b-a400m-instruct",
    "granite-2b": "ibm-granite/granite-3.3-2b-instruct",
}
DEFAULT_ROOT = (
    Path(os.environ.get("MODEL_CACHE", Path(__file__).parents[2] / "build/test-models")).expanduser().resolve()
)
REFERENCES_DIR = DEFAULT_ROOT / "references"
"""Delete this folder to run the reference programs again."""


class ModelCache:
    def __init__(self, root=DEFAULT_ROOT, program_folder=None):
        root.mkdir(parents=True, exist_ok=True)
        self.root = root
        self.hub = root / "huggingface" / "hub"
        self._program_folder = program_folder
        self._checkpoints = {}

    def checkpoint(self, size):
        """Return the folder of the model as published."""
        if size not in self._checkpoints:
            patterns = ["*.json", "*.txt", "*.jinja", "model*.safetensors"]
            self._checkpoints[size] = Path(snapshot_download(REPOS[size], cache_dir=self.hub, allow_patterns=patterns))
        return self._checkpoints[size]

    def gguf(self, size, preset, *, is_shortened=True):
        """Return the GGUF file for a llama-quantize preset such as Q4_K_M. A shortened IQ4_XS is mostly Q8_0."""

        def write(target):
            if preset == "F16":
                write_f16_gguf(self.checkpoint(size), target)
            elif preset == "IQ4_XS" and is_shortened:
                # The full preset takes a minute of CPU time even for 135M, mostly on its IQ4_NL fallback.
                types = ["--tensor-type", "ffn_down=iq4_xs", "--tensor-type", "attn_k=iq4_nl"]
                _run(self.program("llama-quantize"), *types, self.gguf(size, "F16"), target, "Q8_0")
            else:
                _run(self.program("llama-quantize"), self.gguf(size, "F16"), target, preset)

        suffix = "-whole" if preset == "IQ4_XS" and not is_shortened else ""
        return create_once(self.root / f"{Path(REPOS[size]).name}-{preset}{suffix}.gguf", write)

    def split_gguf(self, size):
        """Return the parts of a split Q8_0 GGUF, in order."""

        def write(folder):
            folder.mkdir()
            source = self.gguf(size, "Q8_0")
            _run(self.program("llama-gguf-split"), "--split-max-tensors", "100", source, folder / folder.name)

        return sorted(create_once(self.root / f"{Path(REPOS[size]).name}-split", write).iterdir())

    def tensors(self, file):
        """Return the memory-mapped tensors of a GGUF file by name."""
        # GGUFReader takes seconds to parse the vocabulary, so give it a copy that has only the tensors.
        with tempfile.TemporaryDirectory(dir=self.root) as folder:
            options = ["--no-tensor-first-split", "--split-max-tensors", "9999"]
            _run(self.program("llama-gguf-split"), *options, file, Path(folder, "part"))
            return {tensor.name: tensor for tensor in GGUFReader(Path(folder, "part-00002-of-00002.gguf")).tensors}

    def program(self, name):
        """Return a llama.cpp program from `program_folder`, or else the one that `make llama-server` has built."""
        if self._program_folder and (self._program_folder / name).exists():
            return self._program_folder / name
        return require_program(name)


def run_reference(compute, *arguments, versions):
    """Return `compute(*arguments)`, which runs only if `REFERENCES_DIR` lacks the result. It must run no code of exo.

    The key is the file that defines `compute`, the CPU, the arguments and `versions`, which identifies the programs
    that it uses. A path is keyed by its contents, so a model that a test writes anew is still found.
    """
    inputs = Path(inspect.getfile(compute)), describe_cpu(), arguments, versions
    key = hashlib.sha256(repr(_replace_paths_with_hashes(inputs)).encode()).hexdigest()
    file = REFERENCES_DIR / f"{compute.__name__.lstrip('_')}-{key[:32]}.pickle"
    create_once(file, lambda target: target.write_bytes(pickle.dumps(compute(*arguments))))
    return pickle.loads(file.read_bytes())


def list_packages(program):
    """Return the names and versions of the packages in the Python environment that has `program`."""
    packages = sorted(path.name for path in Path(program).parents[1].glob("lib/python*/site-packages/*.dist-info"))
    assert packages, f"{program} is not in a virtual environment"
    return packages


@cache
def read_llama_cpp_version(program):
    """Return what identifies a llama.cpp program: its file, and the commit and compiler of its libraries."""
    output = subprocess.check_output([program, "--version"], stderr=subprocess.STDOUT, text=True, timeout=300)
    lines = re.findall(r"(?m)^(?:version:|built with) .*", output)
    assert lines, output
    return Path(program), lines


def _replace_paths_with_hashes(value):
    if isinstance(value, list | tuple):
        return [_replace_paths_with_hashes(each) for each in value]
    if not isinstance(value, Path):
        return value
    if value.is_dir():
        return [(entry.name, _replace_paths_with_hashes(entry)) for entry in sorted(value.iterdir())]
    with value.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _run(*command):
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace")
    assert result.returncode == 0, f"{command} failed:\n{result.stdout[-2000:]}\n{result.stderr[-2000:]}"
