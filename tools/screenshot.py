"""Generate the README picture from a real run: `.venv/bin/python tools/screenshot.py docs/terminal.svg`.

Starts two nodes on loopback in a temporary directory, runs the commands in a terminal emulator and saves its screen.
Downloads smollm2, and part of a larger model so that the picture ends with progress bars.
"""

import argparse
import os
import shlex
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from html import escape
from itertools import groupby
from pathlib import Path

import pexpect
import pyte

from exo_cli.engine.core.protocol.secret import SECRET_BYTES, Secret
from exo_cli.engine.system.home.cluster_files import write_secret

EXO = str(Path(sys.executable).with_name("exo"))
NODES = ("desktop", "laptop")
COMMANDS = (
    "place smollm2 --min-nodes 2",
    "runners",
    'chat --temperature 0 "Write a Python function that reverses a string."',
)
DOWNLOAD = "place HuggingFaceTB/SmolLM2-1.7B-Instruct --min-nodes 2 --context 2048"
COLUMNS, ROWS, CELL_WIDTH, CELL_HEIGHT, MARGIN = 92, 60, 8.4, 19, 16
TIMEOUT_SECONDS = 600
COLORS = {
    "default": "#e6edf3", "black": "#484f58", "red": "#ff7b72", "green": "#3fb950", "brown": "#d29922",
    "blue": "#58a6ff", "magenta": "#bc8cff", "cyan": "#39c5cf",
}  # fmt: skip


def run_in_terminal(screen, command, environment, until=None):
    """Run an exo command on the screen until it exits, or until `until(screen)` is true."""
    stream = pyte.Stream(screen)
    stream.feed(f"\x1b[32m$\x1b[0m \x1b[1mexo {command}\x1b[0m\r\n")
    with pexpect.spawn(
        EXO, shlex.split(command), env=environment, dimensions=(ROWS, COLUMNS), encoding="utf-8"
    ) as child:
        try:
            while not (until and until(screen)):
                stream.feed(child.read_nonblocking(65536, TIMEOUT_SECONDS))
        except pexpect.EOF:
            if child.wait() or until:
                sys.exit("\n".join(screen.display).rstrip())
            stream.feed("\r\n")


def shows_downloads(screen):
    """Return whether every node's bar has an ETA, and one has visibly advanced."""
    bars = [screen.buffer[y] for y, line in enumerate(screen.display) if "ETA" in line]
    return len(bars) == len(NODES) and any(sum(cell.fg == "cyan" for cell in bar.values()) > 3 for bar in bars)


def render_svg(screen):
    n_rows = screen.cursor.y + 1
    width, height = round(COLUMNS * CELL_WIDTH) + 2 * MARGIN, n_rows * CELL_HEIGHT + 2 * MARGIN
    yield (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" '
        'font-family="Menlo, DejaVu Sans Mono, Consolas, monospace" font-size="14">'
    )
    yield '<rect width="100%" height="100%" rx="8" fill="#0d1117"/>'
    for y in range(n_rows):
        x = 0
        for (color, bold), cells in groupby((screen.buffer[y][i] for i in range(COLUMNS)), lambda c: (c.fg, c.bold)):
            run = "".join(cell.data for cell in cells)
            if text := run.rstrip().replace(" ", "\u00a0"):
                fill = COLORS.get(color.removeprefix("bright"), COLORS["default"])
                yield (
                    f'<text x="{MARGIN + x * CELL_WIDTH:.1f}" y="{MARGIN + 14 + y * CELL_HEIGHT}" fill="{fill}" '
                    f'font-weight="{700 if bold else 400}" textLength="{len(text) * CELL_WIDTH:.1f}">'
                    f"{escape(text)}</text>"
                )
            x += len(run)
    yield "</svg>\n"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path)
    parser.add_argument("--port", type=int, default=17340, help="the first of eight free ports")
    args = parser.parse_args()
    inherited = {key: value for key, value in os.environ.items() if not key.startswith(("EXO_", "NO_COLOR"))}
    screen = pyte.Screen(COLUMNS, ROWS)
    with tempfile.TemporaryDirectory() as root, ExitStack() as nodes:
        secret = Secret(os.urandom(SECRET_BYTES))
        for index, name in enumerate(NODES):
            write_secret(Path(root, name, "data", "secret"), secret)
            environment = inherited | {"EXO_HOME": f"{root}/{name}", "HF_HOME": f"{root}/hub", "TERM": "xterm"}
            options = ["--name", name, "--no-beacon", "--no-share", "--listen", f"127.0.0.1:{args.port + 4 * index}"]
            options += ["--peer", f"127.0.0.1:{args.port}"] if index else []
            node = nodes.enter_context(pexpect.spawn(EXO, ["node", "start", *options], env=environment))
            nodes.callback(subprocess.run, [EXO, "node", "stop"], env=environment, check=False)
            node.expect("listening", timeout=TIMEOUT_SECONDS)
            subprocess.run([EXO, "wait", f"node/{name}"], env=environment, check=True)
        for command in COMMANDS:
            print(f"exo {command}", flush=True)
            run_in_terminal(screen, command, environment)
        run_in_terminal(screen, DOWNLOAD, environment, until=shows_downloads)
        args.output.write_text("\n".join(render_svg(screen)), encoding="utf-8")


if __name__ == "__main__":
    main()
