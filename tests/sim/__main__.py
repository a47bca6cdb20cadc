"""Run the deterministic simulation: `SEED` traces one run, and `--seeds N` lists the failing seeds among N runs.

The workload includes real model cards, shared hosts, GPUs, cordons, promotions, impairments and several
links per pair of nodes, and in every fourth seed restores from backups. `--plain` omits them.
"""

import argparse
import gc
import sys
import time
from collections import Counter

from tests.sim.rare_states import RareState, format_counts, list_unreached
from tests.sim.scenario import run
from tests.sim.world import InvariantViolationError, World

TRACE_LINES = 60
_SCARCE_STATES = (
    RareState.SPLIT_VOTE,
    RareState.THREE_MASTERS,
    RareState.TORN_APPEND,
    RareState.UNWRITTEN_SNAPSHOT,
    RareState.UNWRITTEN_VOTE,
    RareState.RESUMED_INSTANCE,
)
COVERAGE_SEEDS = {state: 3000 if state in _SCARCE_STATES else 200 for state in RareState}
"""A run of this many seeds must reach the state."""


def print_trace(world: World, lines: int) -> None:
    for line in world.format_trace(lines):
        print(line[:240])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim")
    parser.add_argument("seed", nargs="?", type=int)
    parser.add_argument("--seeds", type=int, help="number of seeds to run")
    parser.add_argument("--first", type=int, default=0, help="first seed to run")
    parser.add_argument("--trace", type=int, default=TRACE_LINES, help="number of trace lines to show")
    parser.add_argument(
        "--plain",
        action="store_true",
        help="disable hardware, impairments, links, cordon, promote, strict mode and non-voters",
    )
    args = parser.parse_args()
    if (args.seed is None) == (args.seeds is None):
        parser.error("specify either a seed or --seeds N")
    seeds = [args.seed] if args.seed is not None else range(args.first, args.first + args.seeds)
    started_at, failed_seeds = time.perf_counter(), []
    is_full, rare_states = not args.plain, Counter()
    gc.freeze()
    for seed in seeds:
        try:
            restores = is_full and seed % 4 == 1
            world = run(
                seed, admin_operations=is_full, links=is_full, impairments=is_full, hardware=is_full, restores=restores
            )
        except InvariantViolationError as error:
            failed_seeds.append(seed)
            print_trace(error.world, args.trace)  # type: ignore[attr-defined]
            print(f"FAILED {error}\nreproduce: python -m tests.sim {seed}{' --plain' * args.plain}", flush=True)
            if error.__cause__ is not None and args.seed is not None:
                raise
            continue
        rare_states += world.rare_states
        if args.seed is not None:
            print_trace(world, args.trace)
            print(f"seed {seed}: {len(world.nodes)} nodes, {len(world.log_lines)} records, {world.steps} steps, passed")
    if args.seeds is not None:
        print(format_counts(rare_states))
        print(f"{len(seeds)} seeds in {time.perf_counter() - started_at:.1f} s, failed: {failed_seeds or 'none'}")
    unreached = [state for state in list_unreached(rare_states) if len(seeds) >= COVERAGE_SEEDS[state]]
    if is_full and unreached:
        print(f"FAILED no seed reached: {', '.join(unreached)}")
        return 1
    return 1 if failed_seeds else 0


if __name__ == "__main__":
    sys.exit(main())
