"""lm-evaluation-harness scores a multiple-choice task alike through `exo serve` and with its transformers backend."""

import json
import os
import subprocess

import numpy as np
import pytest

from exo_kernels.codegen.jit import host_features
from tests.e2e.cluster import PROGRAM
from tests.models.model_cache import list_packages, run_reference
from tests.models.nodes import Node

pytestmark = [pytest.mark.numerics, pytest.mark.needs("lm-eval")]

TOLERANCE = 0.2 if "avx512bf16" in host_features() else 0.02
"""In nats, for an answer's log-likelihood. The KV cache is float16, and some CPUs round activations to bfloat16."""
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


@pytest.fixture(scope="module")
def checkpoint(model_cache):
    return model_cache.checkpoint("135m")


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
        command = [os.environ["LM_EVAL"], "--model", backend, "--model_args", arguments, *options]
        command += ["--tasks", task / "quiz.yaml", "--log_samples", "--output_path", output]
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
    """The results of transformers in float32."""

    def evaluate_with_transformers(folder):
        return evaluate("hf", f"pretrained={folder},dtype=float32", "--device", "cpu")

    return run_reference(evaluate_with_transformers, checkpoint, versions=list_packages(os.environ["LM_EVAL"]))


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with (
        Node(PROGRAM, tmp_path_factory.mktemp("node"), {}) as first,
        Node(PROGRAM, tmp_path_factory.mktemp("node"), {}, first) as second,
    ):
        first.exo("wait", f"node/{second.name}")
        yield first


@pytest.mark.parametrize(
    ("n_nodes", "strategy", "batch_size"), [(1, "pipeline", 1), (2, "pipeline", 8), (2, "tensor", 8)]
)
def test_scores_equal_those_of_transformers(node, checkpoint, evaluate, reference, n_nodes, strategy, batch_size):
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
    expected_scores, expected_loglikelihoods, expected_is_greedy = reference
    error = np.abs(np.subtract(loglikelihoods, expected_loglikelihoods)).max()
    assert (scores, is_greedy) == (expected_scores, expected_is_greedy)
    assert error <= TOLERANCE
