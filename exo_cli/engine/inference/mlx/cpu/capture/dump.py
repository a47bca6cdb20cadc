"""Writes the listings of captured programs to files."""

import itertools
import os
from pathlib import Path

from exo_cli.engine.inference.fallbacks import log_note
from exo_cli.engine.inference.mlx.kernels import GraphProgram, format_program

_serial_numbers = itertools.count(1)


def dump_program(program: GraphProgram, method_name: str, folder: Path) -> None:
    """Write a listing to a new file, `PID-SERIAL-METHOD-SHAPE.txt`. A failure is only logged."""
    shape = "x".join(map(str, program.inputs[0].shape))
    path = folder / f"{os.getpid()}-{next(_serial_numbers):03}-{method_name}-{shape}.txt"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        path.write_text(format_program(program, method_name))
    except OSError as error:
        log_note(f"a program is not dumped to {folder}", error.strerror or str(error))
