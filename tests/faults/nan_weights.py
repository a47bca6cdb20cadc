"""Overwrite weights of SmolLM2-135M with NaN, in a file or in a process."""

import os
import re
from contextlib import suppress
from pathlib import Path

import psutil

from exo_cli.engine.inference.model_files import read_gguf_headers
from tests.models.model_cache import ModelCache

NAN = b"\xc0\x7f"
"""In bfloat16, and twice in float32."""


def read_final_norm() -> tuple[bytes, bytes]:
    """Return the weights of the last norm in float32 and bfloat16, by which they can be found in a file or in RAM."""
    path = ModelCache().gguf("135m", "Q4_K_M")
    header = read_gguf_headers(path)[path]
    [tensor] = [tensor for tensor in header.tensors if tensor.name == "output_norm.weight"]
    with path.open("rb") as file:
        file.seek(header.data_offset + tensor.offset)
        data = file.read(tensor.size_bytes)
    return data, b"".join(data[start + 2 : start + 4] for start in range(0, len(data), 4))


def _write_nans(file: Path, regions: list[range]) -> None:
    needles = read_final_norm()
    n_written_bytes = 0
    with file.open("r+b", buffering=0) as stream:
        for region in regions:
            with suppress(OSError):
                data = os.pread(stream.fileno(), len(region), region.start)
                for needle in needles:
                    nans = NAN * (len(needle) // len(NAN))
                    for match in re.finditer(re.escape(needle), data):
                        n_written_bytes += os.pwrite(stream.fileno(), nans, region.start + match.start())
    assert n_written_bytes


def corrupt_file(file: Path) -> None:
    _write_nans(file, [range(file.stat().st_size)])


def corrupt_memory(process: psutil.Process) -> None:
    rows = [line.split() for line in Path(f"/proc/{process.pid}/maps").read_text().splitlines()]
    regions = [range(*(int(bound, 16) for bound in row[0].split("-"))) for row in rows if row[1] == "rw-p"]
    _write_nans(Path(f"/proc/{process.pid}/mem"), regions)
