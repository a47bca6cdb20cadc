"""The arithmetic of `exo bench`."""

from exo_cli.engine.core.chunks import RankTime, Usage
from exo_cli.engine.core.protocol.benchmark import RequestTiming, summarize_runs
from tests.support.builders import make_instance


def summarize(test, *runs):
    return summarize_runs(make_instance("i-a", ("n-a", "n-b")), ("a", "b"), test, runs, ())


def test_prefill_reports_the_median_run_without_cached_tokens():
    usage = Usage(prompt_tokens=120, cached_tokens=20, tokens=1)
    result = summarize("prefill", *([RequestTiming(usage, seconds, seconds + 1)] for seconds in (1, 10, 2)))
    assert (result["tokens_per_second"], result["first_token_seconds"], result["samples"]) == (50, 2, [100, 10, 50])
    assert result["inter_token_seconds"] is None


def test_decode_adds_up_streams_and_rank_periods():
    time = RankTime(compute_seconds=1, wait_seconds=2)
    timed = Usage(tokens=9, first_token_seconds=1, seconds=3, ranks=(time, time))
    result = summarize("decode", [RequestTiming(timed, 2, 3), RequestTiming(Usage(tokens=9, ranks=(time, None)), 4, 6)])
    assert (result["tokens_per_second"], result["first_token_seconds"], result["inter_token_seconds"]) == (3, 3, 0.25)
    assert [(rank["compute_seconds"], rank["wait_seconds"]) for rank in result["ranks"]] == [(2, 4), (None, None)]


def test_engine_without_usage_gets_no_rates():
    result = summarize("decode", [RequestTiming(Usage(), 1, 2)])
    assert (result["tokens_per_second"], result["inter_token_seconds"], result["ranks"][0]["wait_seconds"]) == (
        None,
        None,
        None,
    )


def test_edit_rate_excludes_the_prompt_and_reports_acceptance():
    usage = Usage(tokens=9, first_token_seconds=5, seconds=7, draft_tokens=8, accepted_draft_tokens=6)
    instance = make_instance("i-a", ("n-a",)).model_copy(update={"draft": "lookup"})
    result = summarize_runs(instance, ("a",), "edit", [[RequestTiming(usage, 5, 7)]], (), speculates=True)
    keys = ("tokens_per_second", "draft", "draft_tokens", "accepted_draft_tokens")
    assert [result[key] for key in keys] == [4, "lookup", 8, 6]
