"""The report and the verdict of `exo doctor --self-test`."""

import pytest

from tests.support.fake_rpc_server import reply_with

SELF_TEST = ("doctor", "--self-test")


def make_trial(nodes, status="failed", **fields):
    trial = {"nodes": list(nodes), "model": "full", "strategy": "tensor" if len(nodes) > 1 else None, "status": status}
    return trial | {"detail": None, "errors": {}, "limit": 0.08, "mlx_lm_tokens_per_second": None} | fields


def reply_with_report(status, *trials):
    nodes = [{"node": "z", "status": "skipped", "detail": "it is cordoned"}]
    return reply_with({"item": {"status": status, "nodes": nodes, "trials": list(trials)}})


def test_report_shows_errors_drafts_speeds_and_skipped_nodes(exo, node):
    measured = {"errors": {"alone": 0.0123}, "tokens_per_second": 700.4, "mlx_lm_tokens_per_second": 650.0}
    trials = [make_trial("a", "ok", **measured, draft_tokens=n, accepted_draft_tokens=n // 2) for n in (8, 0)]
    node(self_test=reply_with_report("ok", *trials))
    result = exo(*SELF_TEST)
    lines = [" ".join(line.split()) for line in result.out.splitlines()]
    assert lines[1] == "z skipped - - - - it is cordoned"
    assert lines[4:] == [f"a - full ok 0.012 - - 0.08 {drafts} 700 650 -" for drafts in ("4/8", "none")]
    assert (result.code, "passed, but skipped" in result.err) == (0, True)


@pytest.mark.parametrize(
    ("failures", "blamed", "hinted"),
    [
        (("b", "b"), "b", "b"),
        (("ab", "ab"), "the link between a and b", "a"),
        (("ac", "bc"), "the links of c", "c"),
        (("e", "ab", "cd"), "e, the link between a and b, the link between c and d", "e"),
    ],
)
def test_failure_names_the_node_or_link(exo, node, failures, blamed, hinted):
    node(self_test=reply_with_report("failed", make_trial("a", "ok"), *map(make_trial, failures)))
    result = exo(*SELF_TEST)
    assert result.code == 1
    assert result.err.startswith(f"error: the self-test failed on {blamed}\nhint: exo node show {hinted}\n")


def test_skipping_everything_is_no_pass(exo, node):
    node(self_test=reply_with_report("skipped", make_trial("a", "skipped")))
    assert exo(*SELF_TEST).code == 9


@pytest.mark.parametrize(
    ("arguments", "message"), [(("network",), "with network"), (("--report", "-"), "--report cannot")]
)
def test_usage_errors(exo, node, arguments, message):
    node()
    result = exo(*SELF_TEST, *arguments)
    assert (result.code, message in result.err) == (2, True)
