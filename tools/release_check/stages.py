"""Every stage with its level, its cost and the areas of the source that it depends on. `inputs.AREAS` defines those.

A stage of the gate names every area that its processes run. A numerical stage leaves out the control plane and the
commands, because the gate checks those with the same engines.
"""

import ast
import os
from pathlib import Path

from tools.release_check.inputs import AREAS
from tools.release_check.stage import CommandStage, Load, PytestStage

CI, GATE, QUALIFICATION = LEVELS = ("ci", "gate", "qualification")
WAITING, ONE_CORE, TWO_CORES, ALONE = Load
SUITES_DIR = Path(__file__).parents[2] / "tests" / "accept"

EVERYTHING = " ".join(AREAS.keys() - {"docs"})
NODES = "cluster commands requests runner"
SIMULATOR = f"{NODES} replay"
ENGINES = "runner mlx llamacpp"
REAL_NODES = f"{NODES} {ENGINES}"
NUMERICS = f"requests {ENGINES}"
AGENTS = f"{NODES} serve launch"


def declare(level, minutes, load, areas, **fields):
    """Return the fields that all kinds of stage have."""
    return {"level": level, "minutes": minutes, "load": load, "areas": frozenset(areas.split()), **fields}


SUITES = {
    "adopted": declare(GATE, 19, ONE_CORE, f"{REAL_NODES} adopted serve batch replay", memory_gb=5),
    "agent_bugfix": declare(QUALIFICATION, 4, TWO_CORES, f"{AGENTS} {ENGINES}", memory_gb=4),
    "agent_cache": declare(QUALIFICATION, 19, ONE_CORE, NUMERICS, after=("agent_requests",)),
    "agent_requests": declare(GATE, 2, ONE_CORE, AGENTS),
    "agent_tasks": declare(GATE, 5, ONE_CORE, AGENTS),
    "agents": declare(GATE, 14, WAITING, AGENTS, memory_gb=4),
    "api_specifications": declare(GATE, 1, ONE_CORE, f"{REAL_NODES} serve"),
    "architectures": declare(QUALIFICATION, 11, ONE_CORE, "runner mlx"),
    "batch": declare(GATE, 8, ONE_CORE, f"{REAL_NODES} serve batch"),
    "bug_report": declare(GATE, 2, ONE_CORE, f"{REAL_NODES} replay"),
    "chat_templates": declare(GATE, 1, ONE_CORE, "runner"),
    "cluster": declare(GATE, 14, WAITING, f"{NODES} replay"),
    "conversations": declare(GATE, 7, ONE_CORE, f"{REAL_NODES} serve batch"),
    "conversion": declare(QUALIFICATION, 7, ONE_CORE, f"{ENGINES} commands", memory_gb=9),
    "cpu_precision": declare(QUALIFICATION, 7, ONE_CORE, "runner mlx", memory_gb=6),
    "crash_recovery": declare(GATE, 10, WAITING, f"{NODES} mlx replay"),
    "embeddings": declare(GATE, 1, ONE_CORE, REAL_NODES),
    "engine_install": declare(QUALIFICATION, 11, ONE_CORE, REAL_NODES),
    "evaluation_harness": declare(QUALIFICATION, 5, ONE_CORE, f"{NUMERICS} serve"),
    "failover": declare(GATE, 2, ALONE, NODES),
    "false_alarms": declare(GATE, 32, WAITING, f"{NODES} mlx replay"),
    "full_size": declare(QUALIFICATION, 21, ALONE, f"{REAL_NODES} replay"),
    "gguf_families": declare(QUALIFICATION, 10, ONE_CORE, NUMERICS, memory_gb=3),
    "gpu_default_head": declare(GATE, 2, ONE_CORE, f"{REAL_NODES} replay"),
    "gpu_offload": declare(GATE, 5, ONE_CORE, f"{REAL_NODES} serve"),
    "home_network": declare(GATE, 7, WAITING, f"{NODES} mlx replay"),
    "images": declare(GATE, 1, ONE_CORE, f"{NODES} mlx serve"),
    "impairments": declare(GATE, 35, WAITING, f"{NODES} mlx replay"),
    "incidents": declare(GATE, 7, WAITING, f"{NODES} mlx replay"),
    "inference": declare(GATE, 4, WAITING, f"{NODES} mlx"),
    "invariance": declare(QUALIFICATION, 10, ONE_CORE, f"{NUMERICS} serve", memory_gb=3),
    "kv_quantization": declare(QUALIFICATION, 5, ONE_CORE, ENGINES),
    "llama_rpc": declare(GATE, 28, ONE_CORE, f"{REAL_NODES} replay", memory_gb=8),
    "memory": declare(QUALIFICATION, 24, ONE_CORE, "runner mlx", memory_gb=4),
    "migration": declare(GATE, 8, ONE_CORE, f"{REAL_NODES} serve"),
    "model_names": declare(GATE, 2, ONE_CORE, f"{REAL_NODES} serve launch"),
    "multiple_links": declare(GATE, 3, ONE_CORE, f"{NODES} mlx"),
    "new_models": declare(GATE, 3, ONE_CORE, REAL_NODES),
    "node_memory": declare(GATE, 14, ONE_CORE, NODES),
    "ollama_cli": declare(GATE, 1, WAITING, f"{REAL_NODES} serve"),
    # SmolLM3-3B fails it on plain llama-server too.
    "opencode_bugfix": declare(None, 130, TWO_CORES, f"{AGENTS} {ENGINES}", memory_gb=8),
    "operating_system": declare(QUALIFICATION, 37, ONE_CORE, EVERYTHING, memory_gb=3),
    "operator_faults": declare(GATE, 10, WAITING, f"{NODES} mlx replay"),
    "pipelines": declare(QUALIFICATION, 12, ONE_CORE, "requests runner mlx"),
    "placement": declare(GATE, 2, WAITING, f"{NODES} mlx"),
    "predictions": declare(QUALIFICATION, 9, ONE_CORE, f"{REAL_NODES} replay"),
    "quorum": declare(GATE, 4, WAITING, f"{NODES} serve replay"),
    "rdma": declare(GATE, 1, ONE_CORE, f"{NODES} mlx"),
    "recovery": declare(GATE, 7, WAITING, f"{REAL_NODES} replay"),
    "replay": declare(GATE, 5, ONE_CORE, SIMULATOR),
    "runner_faults": declare(GATE, 43, WAITING, f"{REAL_NODES} replay"),
    "self_test": declare(GATE, 12, ONE_CORE, f"{REAL_NODES} replay"),
    "serve": declare(GATE, 1, ONE_CORE, f"{REAL_NODES} serve"),
    "shared_server": declare(GATE, 6, ONE_CORE, f"{REAL_NODES} serve batch"),
    "speeds": declare(QUALIFICATION, 13, ALONE, f"{REAL_NODES} replay"),
    "spreadsheets": declare(GATE, 1, ONE_CORE, f"{NODES} serve batch"),
    "stalls": declare(GATE, 8, WAITING, REAL_NODES),
    "tensor": declare(QUALIFICATION, 11, ONE_CORE, "requests runner mlx", memory_gb=5),
    "token_reuse": declare(GATE, 2, ONE_CORE, "runner llamacpp"),
    "tool_formats": declare(GATE, 1, ONE_CORE, "runner"),
    "topology": declare(GATE, 6, WAITING, f"{NODES} mlx"),
    "two_nodes": declare(GATE, 20, WAITING, f"{NODES} mlx replay"),
    "vision": declare(QUALIFICATION, 8, ONE_CORE, "requests runner mlx"),
}
"""The suites in tests/accept."""


def load_suite(file, fields):
    """Return the stage of a suite, with the prerequisites that its `NEEDS` lists."""
    needs = ()
    for statement in ast.parse(file.read_text()).body:
        if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "NEEDS":
            needs = ast.literal_eval(statement.value)
    return PytestStage((f"tests/accept/{file.name}",), ("--timeout", "7200"), needs=needs, **fields)


def select(markers, n_workers):
    """Return pytest's options for the tests with these markers."""
    xdist = ("-n", str(n_workers), "--max-worker-restart", "0", "--dist", "loadfile", "--no-loadscope-reorder")
    return "-m", markers, *xdist


QUICK = "not system and not long and not accept"
# Without the CPU kernels, the real test model takes longer to start than its tests allow.
EMULATED_LONG = "long and not model and not system and not accept"
EMULATED_GPU = {"EXO_EMULATE_GPU": "1"}
MLX_TESTS, MODEL_TESTS = "tests/engine/inference/mlx", "tests/models"
CACHE_MISS_TESTS = f"{MODEL_TESTS}/test_cache_misses.py"
RPC_TESTS = "tests/engine/inference/llamacpp/test_rpc.py"
ENGINE_TESTS = ("tests/contracts", "tests/engine/inference", "tests/oracle")
PURE_TESTS = ("tests/engine/core", "tests/sim")
MODEL_CACHE = os.environ.get("MODEL_CACHE", "build/test-models")
BENCHMARKS = ("chat", "cli", "cluster", "inference", "placement", "replay", "serve", "store")

STAGES = {
    "quick": PytestStage(("tests",), select(QUICK, 2), (MODEL_TESTS,), **declare(CI, 3, TWO_CORES, EVERYTHING)),
    "long": PytestStage(
        ("tests",),
        select("(system or long) and not accept", 3),
        (MODEL_TESTS,),
        **declare(CI, 20, TWO_CORES, EVERYTHING, memory_gb=6),
    ),
    "sim": CommandStage(
        ("python -m tests.sim --first {seed} --seeds 200",),
        ("tests/sim/__main__.py",),
        **declare(GATE, 10, ONE_CORE, SIMULATOR),
    ),
    "search": CommandStage(
        ("python -m tests.sim.search",), ("tests/sim/search/",), **declare(GATE, 22, ONE_CORE, SIMULATOR)
    ),
    "diagnosis": CommandStage(
        ("python -m tests.sim.diagnosis --first {seed} --seeds 550",),
        ("tests/sim/diagnosis.py",),
        **declare(GATE, 7, ONE_CORE, SIMULATOR),
    ),
    "soak": CommandStage(
        ("python -m tests.soak --minutes 10",), ("tests/soak.py",), **declare(GATE, 12, WAITING, f"{SIMULATOR} serve")
    ),
    "cluster-sweeps": PytestStage(
        ("tests",),
        ("-m", "accept"),
        (*ENGINE_TESTS, MODEL_TESTS),
        **declare(GATE, 25, ONE_CORE, EVERYTHING),
    ),
    "sweeps": PytestStage(
        ENGINE_TESTS,
        select("accept", 2),
        (RPC_TESTS,),
        **declare(QUALIFICATION, 24, TWO_CORES, ENGINES, memory_gb=6),
    ),
    "rpc-sweeps": PytestStage((RPC_TESTS,), **declare(QUALIFICATION, 1, ONE_CORE, ENGINES, needs=("llama-rpc",))),
    "gpu-path": PytestStage(
        ("tests",),
        ("-m", QUICK),
        (*PURE_TESTS, MODEL_TESTS),
        EMULATED_GPU,
        **declare(QUALIFICATION, 4, ONE_CORE, EVERYTHING),
    ),
    "gpu-path-long": PytestStage(
        (MLX_TESTS,),
        ("-m", EMULATED_LONG),
        (f"{MLX_TESTS}/cpu",),
        EMULATED_GPU,
        **declare(QUALIFICATION, 9, ONE_CORE, "runner mlx"),
    ),
    "models": PytestStage(
        (MODEL_TESTS,),
        (f"--model-cache={MODEL_CACHE}",),
        (CACHE_MISS_TESTS,),
        **declare(QUALIFICATION, 45, ONE_CORE, f"{NUMERICS} serve", memory_gb=9),
    ),
    "cache-misses": PytestStage(
        (CACHE_MISS_TESTS,),
        (f"--model-cache={MODEL_CACHE}",),
        **declare(QUALIFICATION, 10, ONE_CORE, f"{NUMERICS} serve replay"),
    ),
    "arm": CommandStage(
        tuple(f"make test-arm CPUS={cpu}" for cpu in ("dotprod", "i8mm")),
        ("tests/accept/arm.py", f"{MLX_TESTS}/cpu/", f"{MLX_TESTS}/parallel/test_transports.py"),
        **declare(QUALIFICATION, 23, ONE_CORE, "runner mlx"),
    ),
    "bench": CommandStage(
        tuple(f"python -m bench {name}" for name in BENCHMARKS),
        ("bench/",),
        **declare(QUALIFICATION, 26, ALONE, EVERYTHING),
    ),
    **{name: load_suite(SUITES_DIR / f"{name}.py", fields) for name, fields in SUITES.items()},
}
