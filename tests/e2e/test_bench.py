"""`exo bench` on two nodes."""

import shutil
import sys

import pytest

from tests.support.command_lines import add_defaults
from tests.support.output_schemas import validate_output
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long

SMALL = (("--prompt-tokens", 40), ("--output-tokens", 5), ("--concurrency", "1,3"), ("--runs", 1))


@pytest.fixture(scope="module")
def nodes(new_home):
    first, second = new_home(), new_home()
    first.start(name="first")
    second.start(name="second", peer=first)
    return first, second


@pytest.fixture
def home(nodes):
    yield nodes[0]
    nodes[0].clear()


def bench(home, *argv):
    return validate_output(home.exo("bench", *add_defaults(argv, *SMALL), "-o", "json", seconds=120).ok().out)["items"]


def test_selects_one_replica_and_warns_about_short_responses(home, script):
    home.exo("bench").failed(3, "no model is placed")
    full, short = (home.place("one", script(f"repeat {count} token x")) for count in ("forever", 2))
    home.exo("bench").failed(2, full, short)
    items = bench(home, full)
    assert [(item["test"], item["output_tokens"]) for item in items] == [("prefill", 1), ("decode", 5), ("decode", 15)]
    assert items[0]["prompt_tokens"] == 40
    assert not any(item["warnings"] for item in items)
    options = add_defaults(["--endpoint", home.address], *SMALL)
    assert "fewer than the 5 tokens" in home.exo("bench", short, *options).ok().err


def test_reports_invalid_options_and_failed_requests(home, script):
    home.place("one", script("token x", "raise broken"))
    home.exo("bench", "--concurrency", "1,0").failed(2, "--concurrency")
    for option in ("--prompt-tokens", "--output-tokens"):
        home.exo("bench", option, 10**9).failed(2, option, "do not fit")
    home.exo("bench", "one", "--concurrency", 3).failed(7, "broken")


def test_warns_about_other_requests(home, script):
    home.place("one", script("slots 4", "repeat forever token x", "request 1:", "token waiting", "block"))
    home.spawn("chat", "hi", "--no-stdin").wait_for_output("waiting")
    assert "other requests" in bench(home)[-1]["warnings"][0]


@pytest.mark.slow
def test_measures_a_draft_model_and_skips_a_test_that_exceeds_the_context(home, tmp_path):
    model = write_tiny_model(tmp_path / "large", "llama")
    home.exo("place", model, "--draft", shutil.copytree(model, tmp_path / "small"), "--context", 256, seconds=120).ok()
    *_, decode, plain, drafted = bench(home, "--concurrency", 1)
    assert decode["warnings"] == ["the edit test does not fit in the context of 256"]
    assert [(item["test"], item["draft"]) for item in (plain, drafted)] == [("prose", "none"), ("prose", "small")]
    assert plain["draft_tokens"] == 0
    # Prompt lookup, which can be wrong, also drafts if the measured costs favor it.
    assert 0 < drafted["accepted_draft_tokens"] <= drafted["draft_tokens"]


@pytest.mark.parametrize(("architecture", "strategy"), [("llama", "pipeline"), ("qwen3_moe", "tensor")])
def test_split_model_ignores_eos_and_times_its_ranks(home, nodes, tmp_path, architecture, strategy):
    is_timed = strategy == "pipeline" or sys.platform == "linux"
    model = write_tiny_model(tmp_path / "model", architecture, quantized=True, eos_token_id=list(range(256)))
    home.exo("place", model, "--strategy", strategy, "--min-nodes", 2, seconds=120).ok()
    nodes[1].exo("wait", model).ok()
    items = bench(nodes[1], model)
    assert [item["output_tokens"] for item in items] == [1, 5, 15, 5, 5]
    assert [(item["test"], item["draft"]) for item in items[2:]] == [
        ("decode", "none"),
        ("edit", "none"),
        ("edit", "lookup"),
    ]
    assert not any(item["draft_tokens"] for item in items[:-1])
    assert 35 <= items[0]["prompt_tokens"] <= 40
    for item in items:
        assert sorted(rank["node_name"] for rank in item["ranks"]) == ["first", "second"]
        times = [rank[key] for rank in item["ranks"] for key in ("compute_seconds", "wait_seconds")]
        assert all(0 <= time < item["seconds"] for time in times) if is_timed else times == [None] * 4
    usage = home.call("chat", messages=[{"role": "user", "content": "hi"}], deadline_seconds=60)["item"]["usage"]
    assert (usage["tokens"], "ranks" in usage) == (0, False)


@pytest.mark.slow
def test_race_times_each_node_and_the_split(home, tmp_path):
    def tune(*argv):
        options = add_defaults(["--runs", 3, *argv], *SMALL)
        output = home.exo("bench", "--tune", *options, "-o", "json", seconds=600).ok()
        return validate_output(output.out)["items"], output.err

    home.exo("place", write_tiny_model(tmp_path / "raced", "llama", narrow=True, max_position_embeddings=1024)).ok()
    declared = home.exo("apply", "--export").ok().out
    rows, err = tune()
    assert sum(row["result"] == "not_tried" for row in rows) == 2
    assert "with --yes, exo would download" in err
    rows, _ = tune("--yes")
    assert len({frozenset(row["node_names"]) for row in rows if row["measured_seconds"]}) == 3
    assert home.exo("apply", "--export").ok().out == declared
    home.exo("chat", "--max-tokens", 2, "--logit-bias", "97=100", "hi").ok()
    home.exo("replay", "--check").ok()
