"""lm-evaluation-harness scores a multiple-choice task alike through `exo serve` and with its transformers backend."""

import json
import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from exo_cli.engine.inference.mlx.cpu.codegen.jit import host_features
from tests.models.model_cache import ModelCache, list_packages, run_reference
from tests.models.nodes import Node

NEEDS = ("lm-eval",)

LM_EVAL = shutil.which(os.environ.get("LM_EVAL", "lm_eval"))
EXO = Path(sys.executable).with_name("exo")
TOLERANCE = 0.02
"""In nats, for an answer's log-likelihood with float32 activations. A CPU runner keeps its KV cache in float16."""
_LEDGER = " ".join(f"On day {day}, the baker sold {day * 7 % 23} loaves." for day in range(1, 22))
QUESTIONS = [
    ("What is the capital of Italy?", ["Rome", "Oslo", "Lima", "New Delhi"], 0),
    ("Which animal says moo?", ["A cat", "A cow", "A small brown duck"], 1),
    ("What is 17 plus 26?", ["33", "42", "43", "53"], 2),
    ("What do bees make?", ["Cheese", "Honey", "Glass"], 1),
    ("Which is heavier, a ton of iron or a ton of wool?", ["The iron", "The wool", "They weigh the same"], 2),
    ("How do the French write coffee?", ["café", "кофе", "咖啡", "☕"], 0),
    ("Which day comes two days before Monday?", ["Wednesday", "Saturday", "Sunday"], 1),
    ("What does water become when it freezes?", ["Steam", "Sand", "Ice"], 2),
    (f"{_LEDGER} How many loaves were sold on day 2?", ["7 loaves", "14 loaves"], 1),  # Several prefill chunks.
]
TASK = {
    "task": "exo_quiz",
    "dataset_path": "json",
    "test_split": "test",
    "output_type": "multiple_choice",
    # Long enough for the prefix cache.
    "description": "The following questions come from a quiz for schools. Each has just one correct answer.\n\n",
    "doc_to_text": "Question: {{question}}\nAnswer:",
    "doc_to_choice": "choices",
    "doc_to_target": "answer",
    "metric_list": [{"metric": name, "aggregation": "mean", "higher_is_better": True} for name in ("acc", "acc_norm")],
}

pytestmark = pytest.mark.skipif(LM_EVAL is None, reason="needs lm-evaluation-harness")


@pytest.fixture(scope="module")
def checkpoint():
    return ModelCache().checkpoint("135m")


@pytest.fixture(scope="module")
def evaluate(tmp_path_factory):
    """A function that runs the task, and returns its scores and each answer's log-likelihood and greedy flag."""
    task = tmp_path_factory.mktemp("task")
    rows = (dict(zip(("question", "choices", "answer"), row, strict=True)) for row in QUESTIONS)
    (task / "test.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    data = {"dataset_kwargs": {"data_files": {"test": str(task / "test.jsonl")}}}
    (task / "quiz.yaml").write_text(json.dumps(TASK | data))
    env = os.environ | {"HF_HOME": str(task / "cache"), "HF_HUB_OFFLINE": "1", "HF_DATASETS_OFFLINE": "1"}

    def run(backend, arguments, *options):
        output = tmp_path_factory.mktemp("output")
        command = [LM_EVAL, "--model", backend, "--model_args", arguments, "--tasks", task / "quiz.yaml", *options]
        command += ["--log_samples", "--output_path", output]
        result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=1800, check=False)
        assert result.returncode == 0, result.stderr[-4000:]
        [report], [samples] = output.rglob("results_*.json"), output.rglob("samples_*.jsonl")
        scores = json.loads(report.read_text())["results"]["exo_quiz"]
        answers = [
            answer for line in samples.read_bytes().splitlines() for answer in json.loads(line)["filtered_resps"]
        ]
        return (scores["acc,none"], scores["acc_norm,none"]), [float(a[0]) for a in answers], [a[1] for a in answers]

    return run


@pytest.fixture(scope="module")
def reference(evaluate, checkpoint):
    """A function that returns transformers' results in a dtype."""

    def evaluate_with_transformers(folder, dtype):
        return evaluate("hf", f"pretrained={folder},dtype={dtype}", "--device", "cpu")

    return partial(run_reference, evaluate_with_transformers, checkpoint, versions=list_packages(LM_EVAL))


@pytest.fixture(scope="module")
def tolerance(reference):
    """The largest error to accept. A CPU that rounds activations to bfloat16 must do as well as transformers then."""
    if "avx512bf16" not in host_features():
        return TOLERANCE
    (_, exact, _), (_, rounded, _) = reference("float32"), reference("bfloat16")
    return np.abs(np.subtract(rounded, exact)).max()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with (
        Node(EXO, tmp_path_factory.mktemp("node"), {}) as first,
        Node(EXO, tmp_path_factory.mktemp("node"), {}, first) as second,
    ):
        first.exo("wait", f"node/{second.name}")
        yield first


@pytest.mark.parametrize(
    ("n_nodes", "strategy", "batch_size"), [(1, "pipeline", 1), (2, "pipeline", 8), (2, "tensor", 8)]
)
def test_scores_equal_those_of_transformers(
    node, checkpoint, evaluate, reference, tolerance, record_metric, n_nodes, strategy, batch_size
):
    instance = node.exo("place", checkpoint, "--context", 2048, "--min-nodes", n_nodes, "--strategy", strategy)
    try:
        assert len(instance["nodes"]) == n_nodes
        with node.serve() as url:
            arguments = f"model={checkpoint},base_url={url}/v1/completions,tokenizer_backend=huggingface,max_retries=1"
            scores, loglikelihoods, is_greedy = evaluate(
                "local-completions", arguments, "--batch_size", str(batch_size)
            )
    finally:
        node.exo("delete", instance["instance_id"])
    expected_scores, expected_loglikelihoods, expected_is_greedy = reference("float32")
    error = np.abs(np.subtract(loglikelihoods, expected_loglikelihoods)).max()
    label = f"{strategy}, {n_nodes} nodes"
    record_metric(
        f"{label}: acc, acc_norm", "{:.4f}, {:.4f}".format(*scores), "{:.4f}, {:.4f}".format(*expected_scores)
    )
    record_metric(
        f"{label}: largest error of {len(loglikelihoods)} answers", f"{error:.4f} nats", f"<= {tolerance:.2f}"
    )
    assert (scores, is_greedy) == (expected_scores, expected_is_greedy)
    assert error <= tolerance
