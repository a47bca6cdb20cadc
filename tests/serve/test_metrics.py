"""Prometheus metrics."""

from typing import get_args

from prometheus_client.parser import text_string_to_metric_families

from exo_cli.api import NotFoundError
from exo_cli.engine.core.cache_misses import MissCause
from exo_cli.engine.core.chunks import CallIssue
from tests.serve.client import CHAT_PATH, MESSAGES
from tests.support.fake_rpc_server import (
    CHAT_RESULT,
    STARTED,
    fail_with,
    make_chunk_events,
    reply_with,
    reply_with_chat,
    reply_with_events,
)

STATUS = {"item": {"index": 41, "log_bytes": 9000, "term": 3, "nodes": 2, "instances": 1, "open_streams": 1}}
NO_RUNNERS = reply_with({"items": []})


async def scrape_metrics(api):
    """Return sample values keyed by metric name and labels."""
    response = await api.request("GET", "/metrics")
    assert response.headers["content-type"].startswith("text/plain")
    families = text_string_to_metric_families(response.data.decode())
    return {(sample.name, *sample.labels.values()): sample.value for family in families for sample in family.samples}


async def test_metrics_count_requests_and_tokens(node, api):
    node(chat=reply_with_chat("a"), status=reply_with(STATUS), runners=NO_RUNNERS)
    await api.chat(n=2)
    await api.chat(stream=True)
    await api.chat(n=0)
    await api.request("GET", "/a/secret/of/mine")
    values = await scrape_metrics(api)
    assert values["exo_requests_total", CHAT_PATH, "200"] == 2
    assert values["exo_requests_total", CHAT_PATH, "400"] == 1
    assert values["exo_requests_total", "other", "404"] == 1
    assert values["exo_tokens_total", "generated"] == 9
    assert values["exo_first_token_seconds_sum",] == 1.5
    assert values["exo_tokens_per_second_sum",] == 6
    assert (values["exo_node_up",], values["exo_log_events",], values["exo_term",]) == (1, 41, 3)
    assert not any("secret" in str(key) for key in values)


async def test_metrics_count_tool_call_issues(node, api):
    result = CHAT_RESULT | {"usage": CHAT_RESULT["usage"] | {"call_issues": {"repaired": 2}}}
    node(chat=reply_with_events(STARTED, outcome={"item": result}), status=reply_with(STATUS), runners=NO_RUNNERS)
    await api.chat()
    values = await scrape_metrics(api)
    counts = {issue: values["exo_tool_call_issues_total", issue] for issue in get_args(CallIssue)}
    assert counts == dict.fromkeys(get_args(CallIssue), 0) | {"repaired": 2}


async def test_metrics_count_cache_misses_by_cause(node, api):
    result = CHAT_RESULT | {"cache_miss": {"cause": "evicted", "lost_tokens": 300, "previous_task_id": "t-0"}}
    node(chat=reply_with_events(STARTED, outcome={"item": result}), status=reply_with(STATUS), runners=NO_RUNNERS)
    await api.chat()
    values = await scrape_metrics(api)
    counts = {cause: values["exo_prefix_cache_misses_total", cause] for cause in get_args(MissCause)}
    assert counts == dict.fromkeys(get_args(MissCause), 0) | {"evicted": 1}
    assert values["exo_prefix_cache_lost_tokens_total", "evicted"] == 300


async def test_cache_gauges_follow_the_runners(node, api):
    memory = {"cache_bytes": 4096, "prompt_tokens": 200, "cached_tokens": 150}
    runners = [{"runner_id": "i-1-0", "model": "m", "memory": memory}, {"runner_id": "i-1-1", "model": "m"}]
    node(status=reply_with(STATUS), runners=lambda params: reply_with({"items": runners})(params))
    values = await scrape_metrics(api)
    assert values["exo_kv_cache_bytes", "m", "i-1-0"] == 4096
    assert values["exo_prefix_cache_hit_ratio", "m", "i-1-0"] == 0.75
    runners.clear()
    assert not any("i-1-0" in key for key in await scrape_metrics(api))


async def test_gauges_count_running_and_waiting_requests(node, api):
    events = {"busy": [], "m": make_chunk_events("a")}
    node(
        chat=lambda params: reply_with_events(STARTED, *events[params["model"]], outcome=None)(params),
        status=reply_with(STATUS),
        runners=NO_RUNNERS,
    )
    async with api.connect() as waiting, api.connect() as decoding:
        await waiting.request("POST", CHAT_PATH, {"model": "busy", "messages": MESSAGES, "stream": True})
        await decoding.request("POST", CHAT_PATH, {"model": "m", "messages": MESSAGES, "stream": True})
        await decoding.read_until('"a"')
        values = await scrape_metrics(api)
    assert (values["exo_running_requests",], values["exo_waiting_requests",]) == (2, 1)


async def test_node_up_is_zero_when_status_call_fails(node, api):
    node(status=fail_with(NotFoundError("gone")))
    assert (await scrape_metrics(api))["exo_node_up",] == 0
