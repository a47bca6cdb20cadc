"""Run stages side by side with CTest, which starts each as `python -m tools.release_check.scheduler PLAN STAGE`."""

import json
import os
import pickle
import re
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from tools.release_check.inputs import SourceTree
from tools.release_check.results import StageResults
from tools.release_check.stage import Load, Stage

CTEST = Path(sys.executable).with_name("ctest")
COMPUTING_NICENESS = 5
"""Stages that wait for timers get the CPU first, so that they measure the product and not their neighbors."""


@dataclass(frozen=True)
class Plan:
    """The parts to run of each stage, in the order of starting, and the variables that name their prerequisites."""

    stages: dict[str, Stage]
    folder: Path
    parts: dict[str, set[str]]
    environments: dict[str, dict[str, str]]


def run_stage(plan, name):
    """Run the planned parts of a stage in this process, and return whether they all finished."""
    stage = plan.stages[name]
    results = StageResults(plan.folder, name, SourceTree(plan.stages).compute_keys(stage))
    with results.lock():
        parts = [part for part in results.list_unfinished_parts() if part in plan.parts[name]]
        if not parts:
            return True
        results.prepare(parts)
        started_at = time.monotonic()
        with suppress(KeyboardInterrupt):
            stage.run(results, parts, plan.environments[name])
        results.add_seconds(time.monotonic() - started_at)
        keys = SourceTree(plan.stages).compute_keys(stage)
        if edited := [part for part in parts if keys.get(part) != results.keys[part]]:
            print(f"inputs changed during {name}: discarding the results of {' '.join(edited)}")
            results.discard(edited)
        return plan.parts[name].isdisjoint(results.list_unfinished_parts())


def format_test(name, command, properties):
    """Return the lines of a CTestTestfile.cmake that define one test."""
    quoted_command = " ".join(f"[=[{word}]=]" for word in command)
    quoted_properties = " ".join(f"{key} [=[{value}]=]" for key, value in properties.items() if value)
    return f"add_test({name} {quoted_command})\nset_tests_properties({name} PROPERTIES {quoted_properties})\n"


def run_side_by_side(plan, n_cores):
    """Give each core one computing stage and one waiting stage, within the machine's memory.

    After Ctrl-C, wait until the stages have stopped their nodes, and raise KeyboardInterrupt.
    """
    slots = {"timers": n_cores, "memory": psutil.virtual_memory().total * 7 // 8 // 10**9}
    with tempfile.TemporaryDirectory() as folder:
        plan_file, resource_file = Path(folder, "plan"), Path(folder, "resources.json")
        plan_file.write_bytes(pickle.dumps(plan))
        resources = {kind: [{"id": "0", "slots": count}] for kind, count in slots.items()}
        resources["cores"] = [{"id": str(index), "slots": 1} for index in range(n_cores)]
        resource_file.write_text(json.dumps({"version": {"major": 1, "minor": 0}, "local": [resources]}))
        tests = []
        for position, name in enumerate(plan.parts):
            stage = plan.stages[name]
            processor = "timers:1" if stage.load is Load.WAITING else "cores:1"
            groups = [f"{processor},memory:{min(stage.memory_gb, slots['memory'])}"]
            if stage.load is Load.TWO_CORES and n_cores > 1:
                groups.append("cores:1")
            properties = {
                "WORKING_DIRECTORY": Path.cwd(),
                "COST": len(plan.parts) - position,
                "RESOURCE_GROUPS": ";".join(groups),
                "RUN_SERIAL": stage.load is Load.ALONE,
            }
            tests.append(format_test(name, [sys.executable, "-m", __name__, plan_file, name], properties))
        Path(folder, "CTestTestfile.cmake").write_text("".join(tests))
        options = ["--test-dir", folder, "--resource-spec-file", resource_file, "--parallel", str(2 * n_cores)]
        try:
            subprocess.run([CTEST, *options], check=False)
        except KeyboardInterrupt:
            print("\ninterrupted: waiting for the stages to stop their nodes", flush=True)
            for name in plan.parts:
                with StageResults(plan.folder, name, {}).lock():
                    pass
            raise


def main(plan_file, name):
    plan = pickle.loads(Path(plan_file).read_bytes())
    load = plan.stages[name].load
    if load in (Load.ONE_CORE, Load.TWO_CORES):
        os.nice(COMPUTING_NICENESS)
    if load is Load.ONE_CORE and sys.platform == "linux":
        # A runner starts a thread for each core that it sees, and those spin while a neighbor has the core.
        index = int(re.search(r"id:(\d+)", os.environ["CTEST_RESOURCE_GROUP_0_CORES"])[1])
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[index % len(cores)]})
    with StageResults(plan.folder, name, {}).log_file.open("w") as log:
        for descriptor in (1, 2):
            os.dup2(log.fileno(), descriptor)
    return 0 if run_stage(plan, name) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
