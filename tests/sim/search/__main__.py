"""Search sequences of faults on two and three nodes, and print those after which an invariant fails."""

import argparse
import gc
import sys
import time
from collections import Counter, deque
from fnmatch import fnmatch
from itertools import islice

from tests.sim.__main__ import TRACE_LINES, print_trace
from tests.sim.rare_states import format_counts, list_unreached
from tests.sim.search.cases import CASES
from tests.sim.search.explorer import Search


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.search", description=__doc__)
    parser.add_argument("cases", nargs="?", default="*", help=f"a pattern that selects among {', '.join(CASES)}")
    parser.add_argument("--depth", type=int, help="number of faults in a sequence (default: the case's own)")
    parser.add_argument("--faults", nargs="+", default=["*"], help="patterns such as 'crash:*' or cut:n0:n1")
    parser.add_argument("--max-failures", type=int, default=10, help="leave a case after this many counterexamples")
    parser.add_argument("--replay", nargs="*", metavar="EVENT:FAULT", help="trace one sequence")
    parser.add_argument("--trace", type=int, default=TRACE_LINES, help="number of trace lines to show")
    args = parser.parse_args()
    cases = [case for name, case in CASES.items() if fnmatch(name, args.cases)]
    if not cases:
        parser.error(f"no case matches {args.cases}")
    if args.replay is not None:
        cluster = cases[0].start()
        cluster.trace = deque()
        try:
            Search(cases[0], depth=0).replay(cluster, args.replay)
        finally:
            print_trace(cluster, args.trace)
        return 0
    gc.freeze()
    n_failures, rare_states = 0, Counter()
    for case in cases:
        started_at = time.process_time()
        search = Search(case, case.depth if args.depth is None else args.depth, args.faults)
        for counterexample in islice(search.find_counterexamples(), args.max_failures):
            n_failures += 1
            print(f"FAILED {counterexample}", flush=True)
        rare_states += search.rare_states
        print(
            f"{case}: depth {search.depth}, {len(search.points)} points, {search.n_runs} runs "
            f"({search.n_pruned} pruned), {search.n_steps} steps, {time.process_time() - started_at:.1f} CPU s",
            flush=True,
        )
    print(f"{format_counts(rare_states)}\ncounterexamples: {n_failures}")
    is_whole = len(cases) == len(CASES) and args.faults == ["*"] and args.depth is None
    if is_whole and (unreached := list_unreached(rare_states)):
        print(f"FAILED no sequence reached: {', '.join(unreached)}")
        return 1
    return 1 if n_failures else 0


if __name__ == "__main__":
    sys.exit(main())
