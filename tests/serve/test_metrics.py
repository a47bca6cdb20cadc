"""What a server counts, as Prometheus reads it."""

from prometheus_client.parser import text_string_to_metric_families

from exo_cli.api import NotFoundError
from tests.serve.client import CHAT, HI
from tests.support.fake_rpc_server import STARTED, answers, chunks, error, result, script

STATUS = {"item": {"index": 41, "log_bytes": 9000, "term": 3, "nodes": 2, "instances": 1, "open_streams": 1}}


async def measured(served):
    """Each value by its name and labels."""
    answer = await served.ask("GET", "/metrics")
    assert answer.headers["content-type"].startswith("text/plain")
    families = text_string_to_metric_families(answer.data.decode())
    return {(each.name, *each.labels.values()): each.value for family in families for each in family.samples}


async def test_what_was_asked_is_counted(node, served):
    node(chat=answers("a"), status=result(STATUS))
    await served.chat(n=2)
    await served.chat(stream=True)
    await served.chat(bogus=1)
    await served.ask("GET", "/a/secret/of/mine")
    values = await measured(served)
    assert values["exo_requests_total", CHAT, "200"] == 2
    assert values["exo_requests_total", CHAT, "400"] == 1
    assert values["exo_requests_total", "other", "404"] == 1
    assert values["exo_tokens_total", "generated"] == 9
    assert values["exo_first_token_seconds_sum",] == 1.5
    assert values["exo_tokens_per_second_sum",] == 6
    assert (values["exo_node_up",], values["exo_log_events",], values["exo_term",]) == (1, 41, 3)
    assert not any("secret" in str(key) for key in values)


async def test_what_runs_and_what_waits(node, served):
    """One has said something, the other waits for its turn."""
    said = {"busy": [], "m": chunks("a")}
    node(chat=lambda params: script(STARTED, *said[params["model"]], ends=None)(params), status=result(STATUS))
    async with served.connected() as one, served.connected() as other:
        await one.ask("POST", CHAT, {"model": "busy", "messages": HI, "stream": True})
        await other.ask("POST", CHAT, {"model": "m", "messages": HI, "stream": True})
        await other.wait_says('"a"')
        values = await measured(served)
    assert (values["exo_running_requests",], values["exo_waiting_requests",]) == (2, 1)


async def test_a_node_that_does_not_answer(node, served):
    node(status=error(NotFoundError("gone")))
    assert (await measured(served))["exo_node_up",] == 0
