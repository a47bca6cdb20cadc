"""Benchmark CLI startup against a bare interpreter, and shell completion latency."""

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from bench.measure import Measurement, median_ratio, relative_spread, time_interleaved
from tests.e2e.cluster import PROGRAM, Home
from tests.support.fake_rpc_server import FakeNode, reply_with
from tests.support.shells import Shell

ROUNDS, BEST_OF, PLUGINS, TABS = 30, 6, 50, 8
BASELINE_COMMAND = (sys.executable, "-c", "pass")
COMMAND_THRESHOLDS = {
    "--version": (("--version",), 3),
    "TAB": (("__complete", "bash", "exo pla", ""), 3),
    "TAB for an instance": (("__complete", "bash", "exo delete ", ""), 3),
    "--help": (("--help",), 12),
    "runners": (("runners",), 25),
}


def time_commands(environment: dict[str, str], commands: dict[str, tuple[str, ...]]) -> dict[str, list[float]]:
    """Time the commands in interleaved rounds, keeping the best wall time of every `BEST_OF` runs."""

    def run(argv: tuple[str, ...]) -> None:
        subprocess.run(argv, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)

    work = {name: lambda argv=argv: run(argv) for name, argv in commands.items()}
    timings = time_interleaved(work, ROUNDS, time.perf_counter)
    return {
        name: [min(samples[start : start + BEST_OF]) for start in range(0, ROUNDS, BEST_OF)]
        for name, samples in timings.items()
    }


def measure_startup(home: Home) -> list[Measurement]:
    """Measure each command's run time relative to `python -c pass`."""
    home.start()
    timings = time_commands(
        home.environment,
        {
            "baseline": BASELINE_COMMAND,
            **{name: (str(PROGRAM), *argv) for name, (argv, _) in COMMAND_THRESHOLDS.items()},
        },
    )
    baseline = timings["baseline"]
    rows = [Measurement("python -c pass", 1000 * statistics.median(baseline), unit="ms")]
    return rows + [
        Measurement(
            f"exo {name} / python -c pass",
            median_ratio(timings[name], baseline),
            threshold,
            at_least=False,
            spread=relative_spread(baseline),
        )
        for name, (_, threshold) in COMMAND_THRESHOLDS.items()
    ]


def measure_plugin_overhead(home: Home, directory: Path) -> list[Measurement]:
    """Measure `exo --help` with many installed plugins that would each take a second to import."""
    for number in range(PLUGINS):
        info = directory / f"slow{number}-1.0.dist-info"
        info.mkdir(parents=True)
        (info / "entry_points.txt").write_text(f"[exo.commands.v1]\nslow{number} = slow{number}:app\n")
        (directory / f"slow{number}.py").write_text('"""A slow plugin."""\nimport time\ntime.sleep(1)\n')
    environment = home.environment | {"PYTHONPATH": str(directory)}
    argv = (str(PROGRAM), "--help")
    timings = time_commands(environment, {"without": (str(PROGRAM), "--no-plugins", "--help"), "with": argv})
    baseline = timings["without"]
    name = f"exo --help with {PLUGINS} plugins / without"
    return [
        Measurement(
            name, median_ratio(timings["with"], baseline), 1.15, at_least=False, spread=relative_spread(baseline)
        )
    ]


def measure_completion_with_hung_node(home: Home, directory: Path, noise: float) -> list[Measurement]:
    """Measure how long TAB blocks each installed shell when the node responds once and then hangs."""
    rows = list[Measurement]()
    os.environ["EXO_HOME"] = str(home.path)  # inherited by the shells
    with FakeNode(home.paths.control_socket, {"complete": reply_with({"lines": ["i-7b2e\tsmollm2"]})}) as node:
        subprocess.run(
            (str(PROGRAM), *COMMAND_THRESHOLDS["TAB for an instance"][0]), stdout=subprocess.DEVNULL, check=True
        )
        node.hello = None
        for name in filter(shutil.which, ("bash", "zsh", "fish")):
            (directory / name).mkdir()
            with closing(Shell(name, PROGRAM, directory / name)) as shell:
                timings = [shell.time_completion("exo delete ") for _ in range(TABS)]
            label = f"{name}: TAB with a hung node"
            rows.append(Measurement(label, 1000 * min(timings), 150, at_least=False, spread=noise, unit="ms"))
    return rows


def run() -> list[Measurement]:
    """Run the startup, plugin and completion benchmarks."""
    with tempfile.TemporaryDirectory() as temp_dir, ExitStack() as stack:
        directory = Path(temp_dir)
        homes = [Home(directory / home_name, directory / f"{home_name}-scratch") for home_name in ("a", "b")]
        for home in homes:
            stack.callback(home.close)
        rows = measure_startup(homes[0]) + measure_plugin_overhead(homes[0], directory / "site")
        return rows + measure_completion_with_hung_node(homes[1], directory, max(row.spread for row in rows))
