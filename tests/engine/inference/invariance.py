"""Run `invariance_worker` on a pipeline, and check its results."""

from exo_cli.engine.runner.blas import blas_environment
from tests.engine.inference import invariance_worker
from tests.engine.inference.rank_groups import compute_sharded_logits

CONDITIONS = {"pipeline", "threads", "chunk", "memory", "disk", "batch", "draft"}


def assert_invariant(folders, cache, *, seed=0, ranks=2, trials=2, length=300, hidden=""):
    settings = {"SEED": str(seed), "TRIALS": str(trials), "LENGTH": str(length), "HIDDEN_FEATURES": hidden}
    environment = blas_environment(cache, 1) | settings
    results = compute_sharded_logits(ranks, folders, module=invariance_worker.__name__, seconds=1700, env=environment)
    assert list(results) == [folder.name for folder in folders]
    assert {name: differences for name, (_, differences) in results.items() if differences} == {}
    assert {condition for met, _ in results.values() for condition in met} >= CONDITIONS
