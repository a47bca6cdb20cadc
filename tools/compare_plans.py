"""Plan every catalog model for every invented household in two versions of the source, and show what differs.

Both versions get the working tree's households, and answer through the `place --dry-run` handler. Answers are cached
in build/plans. A case is listed once, under the first kind in which it differs.
"""

import argparse
import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
OPTIONS = {
    "none": {},
    "min-nodes": {"min_nodes": 2},
    "context": {"context_tokens": 65536},
    "kv-bits": {"context_tokens": 65536, "kv_bits": 8},
    "auto": {"strategy": "auto"},
    "tensor": {"strategy": "tensor"},
    "tls": {"transport": "tls"},
    "mmap-experts": {"mmap_experts": True},
    "mlx": {"engine": "mlx"},
    "llamacpp": {"engine": "llamacpp"},
}
SPLIT_OPTIONS = ("min-nodes", "auto", "tensor", "tls")
KINDS = (
    "crash", "refused-to-placed", "placed-to-refused", "format", "engine", "nodes", "gpu-use", "context", "layers",
    "speed", "hint", "reason",
)  # fmt: skip
SPEED_TOLERANCE = 0.05


def matches(name, patterns):
    return not patterns or any(fnmatchcase(name, pattern) for pattern in patterns)


# Planning. It runs in a subprocess that imports exo_cli from one version of the source.


def is_sensible(option, entry, state):
    if not entry.card.supports("completion"):
        return option == "none"
    if option in SPLIT_OPTIONS:
        return sum(not node.facts.is_client for node in state.nodes.values()) > 1
    if option == "mmap-experts":
        return bool(entry.gguf and entry.routed_fraction)
    if option == "llamacpp":
        return bool(entry.gguf)
    return OPTIONS[option].get("context_tokens", 0) <= entry.card.context_length


def dry_run(node, model, params):
    from exo_cli.engine.core.errors import ExoError

    try:
        return node.place(model, dry_run=True, **params)["item"]
    except ExoError as error:
        return {"refusal": error.message, "hints": list(error.hints)}
    except Exception as error:
        return {"crash": repr(error)}


def list_cases(household, state, filters):
    """Return the model and params of each selected case, by "HOUSEHOLD MODEL OPTION"."""
    from exo_cli.engine.store.catalogue import load_catalog

    return {
        f"{household} {entry.name} {option}": (entry.name, params)
        for entry in load_catalog().values()
        for option, params in OPTIONS.items()
        if matches(entry.name, filters["model"]) and matches(option, filters["option"])
        if is_sensible(option, entry, state)
    }


def answer_cases(node, cases, file, source_digest):
    """Return the answer to each case. Plan only those that the cache `file` lacks for this source and household."""
    inputs = [source_digest, node.state.hash(), OPTIONS]
    saved = json.loads(file.read_text()) if file.exists() else {}
    known = saved["answers"] if saved.get("inputs") == inputs else {}
    if missing := [case for case in cases if case not in known]:
        print(f"{file.parent.name}: planning {len(missing)} cases for {file.stem}", file=sys.stderr)
        known |= {case: dry_run(node, *cases[case]) for case in missing}
        temporary = file.with_suffix(f".{os.getpid()}")
        temporary.write_text(json.dumps({"inputs": inputs, "answers": known}))
        temporary.replace(file)
    return {case: known[case] for case in cases}


def plan_households(source, cache, filters):
    import exo_cli
    from tests.support import stand_in_node
    from tests.support.households import HOUSEHOLDS

    assert Path(exo_cli.__file__).is_relative_to(source), f"imported {exo_cli.__file__} instead of {source}"
    files = sorted(path for path in (source / "exo_cli").rglob("*") if path.suffix in (".py", ".json"))
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in (*files, Path(stand_in_node.__file__)))).hexdigest()
    answers = {}
    for name, make_state in HOUSEHOLDS.items():
        if matches(name, filters["household"]):
            node = stand_in_node.StandInNode(make_state())
            answers |= answer_cases(node, list_cases(name, node.state, filters), cache / f"{name}.json", digest)
    return answers


def export_source(revision, folder):
    """Return the source of a commit, or with None of the working tree, and the folder for its answers."""
    if revision is None:
        (folder / "tree").mkdir(parents=True, exist_ok=True)
        return ROOT, folder / "tree"
    command = ["git", "rev-parse", "--quiet", "--verify", f"{revision}^{{commit}}"]
    if not (commit := subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout[:12]):
        sys.exit(f"error: {revision} is not a commit")
    source = folder / commit / "source"
    if not source.exists():
        partial = source.with_name("partial")
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(parents=True)
        archive = subprocess.run(["git", "archive", commit, "exo_cli"], cwd=ROOT, stdout=subprocess.PIPE, check=True)
        subprocess.run(["tar", "-x", "-C", partial], input=archive.stdout, check=True)
        partial.rename(source)
    return source, source.parent


def collect_answers(source, cache, filters):
    command = [sys.executable, "-P", __file__, "--worker", json.dumps([str(source), str(cache), filters])]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join((str(source), str(ROOT)))}
    process = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=False)
    if process.returncode:
        sys.exit(f"error: planning failed for {source}")
    return json.loads(process.stdout)


# Comparison


class Plan(NamedTuple):
    """What is compared of a planned instance."""

    format: str
    engine: str
    nodes: list
    gpu_use: str
    context: int
    layers: str
    speed: float | None


def describe_split(item):
    if shares := item.get("shares"):
        return f"tensor {'+'.join(map(str, shares))}"
    return f"layers {'+'.join(str(len(range(*shard['layers']))) for shard in item['shards'])}"


def read_plan(item):
    on_gpus = [part for part in item.get("reservations", []) if part["device_id"] != "cpu"]
    n_layers = sum(len(range(*shard["layers"])) for shard in item["shards"])
    n_gpu_layers = sum(len(range(*part["layers"])) for part in on_gpus)
    n_ram_experts = sum(len(part["cpu_expert_layers"]) for part in on_gpus)
    is_whole = n_gpu_layers >= n_layers and not n_ram_experts
    layers = describe_split(item)
    if on_gpus and not is_whole:
        layers += f" ({n_gpu_layers} on GPUs, {n_ram_experts} with experts in RAM)"
    return Plan(
        format="GGUF" if ":" in item["model"] else "MLX",
        engine=item["engine"],
        nodes=item["nodes"],
        gpu_use="GPU" if is_whole else "GPU+CPU" if on_gpus else "CPU",
        context=item["context_tokens"],
        layers=layers,
        speed=item["tokens_per_second"],
    )


def describe(answer):
    if "crash" in answer:
        return f"crashed: {answer['crash']}"
    if "refusal" in answer:
        return f"refused: {answer['refusal'].splitlines()[0]} [{'; '.join(answer['hints'])}]"
    plan = read_plan(answer)
    speed = f", {plan.speed:g} tokens/s" if plan.speed else ""
    nodes = "+".join(plan.nodes)
    return f"{plan.format} with {plan.engine} on {nodes}, {plan.gpu_use}, context {plan.context}, {plan.layers}{speed}"


def classify(old, new):
    """Return the first kind in which two answers differ and the direction of the change, or None."""
    if "crash" in old or "crash" in new:
        return "crash", "after" if "crash" in new else "before"
    if "refusal" in old and "refusal" in new:
        if old["hints"] != new["hints"]:
            return "hint", ""
        return ("reason", "") if old["refusal"] != new["refusal"] else None
    if "refusal" in old:
        return "refused-to-placed", read_plan(new).gpu_use
    if "refusal" in new:
        return "placed-to-refused", read_plan(old).gpu_use
    return classify_plans(read_plan(old), read_plan(new))


def classify_plans(old, new):
    gpu_change = f"{old.gpu_use} to {new.gpu_use}"
    if old.format != new.format:
        return "format", f"{old.format} to {new.format}, {gpu_change}"
    if old.engine != new.engine:
        return "engine", f"{old.engine} to {new.engine}, {gpu_change}"
    if sorted(old.nodes) != sorted(new.nodes):
        return "nodes", f"{len(old.nodes)} to {len(new.nodes)}, {gpu_change}"
    if old.gpu_use != new.gpu_use:
        return "gpu-use", gpu_change
    if old.context != new.context:
        return "context", "longer" if new.context > old.context else "shorter"
    if (old.nodes, old.layers) != (new.nodes, new.layers):
        return "layers", "" if old.nodes == new.nodes else "rank order"
    if bool(old.speed) != bool(new.speed):
        return "speed", "now estimated" if new.speed else "no longer estimated"
    if old.speed and abs(new.speed / old.speed - 1) > SPEED_TOLERANCE:
        return "speed", "faster" if new.speed > old.speed else "slower"
    return None


def print_differences(before, after, kinds, n_examples):
    groups, cases = defaultdict(list), [case for case in before if case in after]
    for case in cases:
        if change := classify(before[case], after[case]):
            groups[change].append(case)
    for kind, direction in sorted(groups, key=lambda change: (KINDS.index(change[0]), change[1])):
        if kinds and kind not in kinds:
            continue
        group = groups[kind, direction]
        print(f"{kind}{direction and f' ({direction})'}: {len(group)}")
        n_shown = min(n_examples, len(group))
        for case in (group[index * len(group) // n_shown] for index in range(n_shown)):
            print(f"  {case}\n    - {describe(before[case])}\n    + {describe(after[case])}")
    print(f"{sum(map(len, groups.values()))} of {len(cases)} cases differ")
    if n_unpaired := len(before.keys() ^ after.keys()):
        print(f"{n_unpaired} more cases are in only one catalog")


def main(arguments):
    if arguments[:1] == ["--worker"]:
        source, cache, filters = json.loads(arguments[1])
        json.dump(plan_households(Path(source), Path(cache), filters), sys.stdout)
        return
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("base", help="the commit to compare with")
    parser.add_argument("commit", nargs="?", help="the commit to compare (default: the working tree)")
    parser.add_argument("--household", action="append", metavar="GLOB", help="only these households")
    parser.add_argument("--model", action="append", metavar="GLOB", help="only these catalog names")
    parser.add_argument("--option", action="append", choices=OPTIONS, help="only these options")
    parser.add_argument("--kind", action="append", choices=KINDS, help="only these kinds of difference")
    parser.add_argument("--examples", type=int, default=3, metavar="N", help="cases to show per group (default: 3)")
    parser.add_argument("--cache", type=Path, default=ROOT / "build/plans", metavar="DIR", help="default: build/plans")
    args = parser.parse_args(arguments)
    filters = {"household": args.household, "model": args.model, "option": args.option}
    versions = [export_source(revision, args.cache.resolve()) for revision in (args.base, args.commit)]
    with ThreadPoolExecutor() as pool:
        before, after = pool.map(lambda version: collect_answers(*version, filters), versions)
    if not before:
        sys.exit("error: the filters match no case")
    print_differences(before, after, args.kind, args.examples)


if __name__ == "__main__":
    main(sys.argv[1:])
