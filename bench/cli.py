"""How soon short commands answer, beside a Python that does nothing; and how soon a shell goes on after a TAB."""

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from bench.measure import Row, interleaved, ratio, spread
from tests.e2e.cluster import PROGRAM, Home
from tests.support.fake_rpc_server import FakeNode, result
from tests.support.shells import Shell

ROUNDS, BEST_OF, PLUGINS, TABS = 30, 6, 50, 8
FLOOR = (sys.executable, "-c", "pass")
BARS = {
    "--version": (("--version",), 3),
    "TAB": (("__complete", "bash", "exo pla", ""), 3),
    "TAB for an instance": (("__complete", "bash", "exo delete ", ""), 3),
    "--help": (("--help",), 12),
    "runners": (("runners",), 25),
}


def rounds(environment: dict[str, str], commands: dict[str, tuple[str, ...]]) -> dict[str, list[float]]:
    """Seconds that each takes from its start to its end: of a few runs in turn the best, again and again."""

    def run(words: tuple[str, ...]) -> None:
        subprocess.run(words, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)

    work = {name: lambda words=words: run(words) for name, words in commands.items()}
    taken = interleaved(work, ROUNDS, time.perf_counter)
    return {
        name: [min(each[start : start + BEST_OF]) for start in range(0, ROUNDS, BEST_OF)]
        for name, each in taken.items()
    }


def starts(home: Home) -> list[Row]:
    """Each command over the floor."""
    home.start()
    taken = rounds(
        home.environment, {"floor": FLOOR, **{name: (str(PROGRAM), *words) for name, (words, _) in BARS.items()}}
    )
    floor = taken["floor"]
    rows = [Row("python -c pass", 1000 * statistics.median(floor), unit="ms")]
    return rows + [
        Row(f"exo {name} / python -c pass", ratio(taken[name], floor), bar, at_least=False, spread=spread(floor))
        for name, (_, bar) in BARS.items()
    ]


def beside_plugins(home: Home, folder: Path) -> list[Row]:
    """`exo --help` where many packages have commands, each of which would take a second to import."""
    for number in range(PLUGINS):
        info = folder / f"slow{number}-1.0.dist-info"
        info.mkdir(parents=True)
        (info / "entry_points.txt").write_text(f"[exo.commands.v1]\nslow{number} = slow{number}:app\n")
        (folder / f"slow{number}.py").write_text('"""A slow one."""\nimport time\ntime.sleep(1)\n')
    crowded = home.environment | {"PYTHONPATH": str(folder)}
    words = (str(PROGRAM), "--help")
    taken = rounds(crowded, {"without": (str(PROGRAM), "--no-plugins", "--help"), "with": words})
    without = taken["without"]
    name = f"exo --help with {PLUGINS} plugins / without"
    return [Row(name, ratio(taken["with"], without), 1.15, at_least=False, spread=spread(without))]


def hanging(home: Home, folder: Path, noise: float) -> list[Row]:
    """From TAB to the next key, in each shell that is there, beside a node that answered once and says nothing now."""
    rows = list[Row]()
    os.environ["EXO_HOME"] = str(home.path)  # shells take it from here
    with FakeNode(home.paths.control_socket, {"complete": result({"lines": ["i-7b2e\tsmollm2"]})}) as node:
        subprocess.run((str(PROGRAM), *BARS["TAB for an instance"][0]), stdout=subprocess.DEVNULL, check=True)
        node.hello = None
        for name in filter(shutil.which, ("bash", "zsh", "fish")):
            (folder / name).mkdir()
            with closing(Shell(name, PROGRAM, folder / name)) as shell:
                taken = [shell.tab_seconds("exo delete ") for _ in range(TABS)]
            what = f"{name}: TAB with a node that hangs"
            rows.append(Row(what, 1000 * min(taken), 150, at_least=False, spread=noise, unit="ms"))
    return rows


def run() -> list[Row]:
    """With a node that runs, then with one that hangs."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        homes = [Home(folder / each, folder / f"{each}-scratch") for each in ("a", "b")]
        for home in homes:
            stack.callback(home.close)
        rows = starts(homes[0]) + beside_plugins(homes[0], folder / "site")
        return rows + hanging(homes[1], folder, max(row.spread for row in rows))
