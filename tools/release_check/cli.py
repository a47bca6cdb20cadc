"""Choose the stages that are out of date, run them and summarize all results."""

import argparse
import os
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from itertools import groupby
from pathlib import Path

from tools import prerequisites, size
from tools.release_check.inputs import SourceTree, list_changed_files
from tools.release_check.results import StageResults
from tools.release_check.scheduler import Plan, run_side_by_side, run_stage
from tools.release_check.stage import Load
from tools.release_check.stages import LEVELS, STAGES

RESULTS_DIR = Path("build/release-check")
WAITING_CPU_SHARE = 0.35
"""The part of a core that a waiting stage uses on average."""


def parse_arguments(argv):
    parser = argparse.ArgumentParser(prog="python -m tools.release_check", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"a stage or a level (default: {' '.join(LEVELS)})")
    parser.add_argument(
        "--changed",
        nargs="?",
        const="",
        metavar="BASE",
        help="run only what the files that differ from BASE can affect (default: where this branch left main)",
    )
    parser.add_argument("--list", action="store_true", help="print what would run, and how long it takes")
    parser.add_argument("--fresh", action="store_true", help="discard the earlier results of the selected stages")
    parser.add_argument("--once", metavar="STAGE", help="run one whole stage, without reading or saving results")
    parser.add_argument("--cores", type=int, default=os.cpu_count(), help="how many cores to fill (default: all)")
    args = parser.parse_args(argv)
    if args.cores < 1:
        parser.error("--cores must be at least 1")
    return args


def select_parts(stages, names, changed_files):
    """Return the parts to check of each stage, in the order in which the stages should start."""
    tree, selected = SourceTree(stages), {}
    for name, stage in stages.items():
        if name not in names and stage.level not in names:
            continue
        if changed_files is None:
            selected[name] = set(stage.list_parts(tree.files))
        elif parts := tree.find_affected_parts(stage, changed_files):
            selected[name] = parts
    for other in {other for name in selected for other in stages[name].after}:
        selected[other] = set(stages[other].list_parts(tree.files))

    def rank(name):
        # A stage that needs two cores finds them free only at the start. For a change, the short stages find a fault
        # soonest. For a release, they fill the gaps at the end.
        stage = stages[name]
        is_wide = stage.load is Load.TWO_CORES
        minutes = stage.minutes if is_wide or changed_files is not None else -stage.minutes
        return (*LEVELS, None).index(stage.level), stage.load is Load.ALONE, not is_wide, minutes

    return {name: selected[name] for name in sorted(selected, key=rank)}


def load_results(stages, names, folder):
    tree = SourceTree(stages)
    return {name: StageResults(folder, name, tree.compute_keys(stages[name])) for name in names}


def project_minutes(stages, n_cores):
    """Estimate the wall time of some stages from their usual times."""
    minutes = Counter()
    for stage in stages:
        minutes[stage.load] += stage.minutes
    cpu_minutes = minutes[Load.ONE_CORE] + 2 * minutes[Load.TWO_CORES] + WAITING_CPU_SHARE * minutes[Load.WAITING]
    longest = max((stage.minutes for stage in stages if stage.load is not Load.ALONE), default=0)
    return minutes[Load.ALONE] + max(cpu_minutes / n_cores, minutes[Load.WAITING] / n_cores, longest)


def print_plan(stages, pending, results, n_cores):
    for name, parts in pending.items():
        stage, n_parts = stages[name], len(results[name].keys)
        share = "" if len(parts) == n_parts else f", only {len(parts)} of {n_parts} parts"
        print(f"{stage.minutes:4g} min  {name} ({stage.level or 'by name'}, {stage.load.value}){share}")
    for level in LEVELS:
        if level_stages := [stages[name] for name in pending if stages[name].level == level]:
            print(f"{level}: up to {project_minutes(level_stages, n_cores):.0f} minutes on {n_cores} cores")
    if not pending:
        print("nothing to run")


def install_prerequisites(stages, names):
    """Return the variables of each stage that can run, and the reason of each that cannot."""
    environments, unavailable = {}, {}
    for name in names:
        environment = {}
        for need in stages[name].needs:
            try:
                environment |= prerequisites.install(need)
            except prerequisites.UnavailableError as error:
                unavailable[name] = f"{need}: {error}"
                break
        else:
            environments[name] = environment
    return environments, unavailable


def print_summary(selected, results, unavailable):
    """Count each stage's results and list what did not pass. Return whether all selected parts have finished."""
    print("== summary")
    is_success = True
    for name, parts in selected.items():
        keys = {results[name].keys.get(part) for part in parts}
        outcomes = [result for result in results[name].load() if result.key in keys]
        counts = Counter(result.outcome for result in outcomes)
        totals = ", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))
        is_finished = parts.isdisjoint(results[name].list_unfinished_parts())
        if name in unavailable:
            totals += f", COULD NOT RUN\n  UNAVAILABLE {unavailable[name]}"
        elif counts["failed"] and results[name].log_file.exists():
            totals += f"; see {results[name].log_file}"
        elif not counts["failed"] and not is_finished:
            totals += ", NOT FINISHED"
        print(f"{results[name].load_seconds():6.0f} s  {name}: {totals}")
        for result in sorted(outcomes):
            if result.outcome != "passed":
                print(f"  {result.outcome.upper()} {result.name}{result.detail and ': '}{result.detail}")
        is_success &= is_finished
    return is_success


def run_once(stages, name):
    """Run a stage in the foreground, with its output on the terminal."""
    with tempfile.TemporaryDirectory() as folder:
        selected = {name: select_parts(stages, [name], None)[name]}
        environments, unavailable = install_prerequisites(stages, selected)
        if environments:
            run_stage(Plan(stages, Path(folder), selected, environments), name)
        return print_summary(selected, load_results(stages, selected, Path(folder)), unavailable)


def main(argv, stages=STAGES):
    args = parse_arguments(argv)
    names = args.names or LEVELS
    unknown = set(names) - {*stages, *LEVELS} if args.once is None else {args.once} - set(stages)
    if unknown:
        print(f"error: unknown stage {min(unknown)!r}; the stages are: {' '.join(stages)}", file=sys.stderr)
        return 2
    if args.once:
        return 0 if run_once(stages, args.once) else 1

    changed_files = None
    if args.changed is not None:
        base = args.changed or size.find_base()
        if not (commit := size.git("rev-parse", "--short", "--quiet", "--verify", f"{base}^{{commit}}")):
            print(f"error: {base} is not a commit", file=sys.stderr)
            return 2
        changed_files = list_changed_files(commit)
        print(f"files that differ from {commit}: {len(changed_files)}")
    selected = select_parts(stages, names, changed_files)
    RESULTS_DIR.mkdir(parents=True, exist_ok=True)
    results = load_results(stages, selected, RESULTS_DIR)
    pending = dict(selected)
    if not args.fresh:
        unfinished = {
            name: parts.intersection(results[name].list_unfinished_parts()) for name, parts in pending.items()
        }
        pending = {name: parts for name, parts in unfinished.items() if parts}
    print_plan(stages, pending, results, args.cores)
    if args.list:
        return 0

    if args.fresh:
        for name, parts in pending.items():
            results[name].discard(parts)
    environments, unavailable = install_prerequisites(stages, pending)
    with suppress(KeyboardInterrupt):
        for level, level_names in groupby(environments, key=lambda name: stages[name].level or "by name"):
            print(f"== {level}", flush=True)
            started_at, parts = time.monotonic(), {name: pending[name] for name in level_names}
            run_side_by_side(Plan(stages, RESULTS_DIR, parts, environments), args.cores)
            print(f"-- {level}: {(time.monotonic() - started_at) / 60:.0f} minutes")
    is_success = print_summary(selected, load_results(stages, selected, RESULTS_DIR), unavailable)
    others = [name for name, stage in stages.items() if stage.level and name not in selected]
    if others and changed_files is None:
        print(f"not selected: {' '.join(others)}")
    print("passed" if is_success else "failed; the next run repeats only what has not passed")
    return 0 if is_success else 1
