"""Run the named benchmarks (default: all), print the results and save them under bench/results/."""

import argparse
import importlib
import json
import platform
import shutil
import signal
from pathlib import Path

BENCH_DIR = Path(__file__).parent


def main() -> None:
    """Call `run()` in each selected benchmark module and report its results."""
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="benchmark to run")
    parser.add_argument(
        "--baseline",
        metavar="EXO",
        help="compare with another exo executable (serve, idle, second_machine)",
    )
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the nodes too, which are daemons.
    options = {}
    if args.baseline is not None:
        if args.names not in (["serve"], ["idle"], ["second_machine"]):
            parser.error("--baseline applies only to the serve, idle or second_machine benchmark")
        if (program := shutil.which(args.baseline)) is None:
            parser.error(f"{args.baseline} is not an executable")
        options["baseline"] = Path(program).absolute()
    names = args.names or sorted(path.stem for path in BENCH_DIR.glob("*.py") if not path.stem.startswith("_"))
    machine = f"{platform.node()}: {platform.machine()}, {platform.system()}, Python {platform.python_version()}"
    print(machine)
    report: dict[str, object] = {"machine": machine}
    for name in names:
        run = getattr(importlib.import_module(f"bench.{name}"), "run", None)
        if run is None:
            continue
        rows = []
        for row in run(**options):
            rows.append(row)
            threshold = "" if row.bar is None else f"{'>=' if row.at_least else '<='} {row.bar:g}"
            print(f"{name:10} {row.what:45} {row.value:12,.2f} {row.unit:6} {threshold:8} {row.verdict}", flush=True)
        report[name] = [{**row._asdict(), "verdict": row.verdict} for row in rows]
    results_dir = BENCH_DIR / "results"
    results_dir.mkdir(exist_ok=True)
    (results_dir / f"{platform.node()}.json").write_text(json.dumps(report, indent=1) + "\n")


main()
