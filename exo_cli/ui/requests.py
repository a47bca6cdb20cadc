"""Format finished requests: the table of `exo tasks --finished`, and the report of `exo replay --why TASK`."""

from collections.abc import Callable, Iterator
from datetime import datetime
from typing import TYPE_CHECKING

from exo_cli.engine.core.hints import format_hint
from exo_cli.engine.core.lib.units import format_count, format_latency
from exo_cli.ui.console import sanitize
from exo_cli.ui.table import Role
from exo_cli.ui.views import Column, Item, Kind, field_formatter

if TYPE_CHECKING:
    from exo_cli.engine.core.replay.reports import RequestReport

MAX_REQUESTS_LISTED = 5


def _latency_formatter(key: str) -> Callable[[Item], str]:
    return lambda item: format_latency(item.get(key))


def _format_local_time(at: str | None, pattern: str) -> str:
    try:
        return datetime.fromisoformat(at or "").astimezone().strftime(pattern)
    except ValueError, OverflowError:
        return at or "-"


def _format_cache_miss(item: Item) -> str:
    """Say why a request missed the prefix cache: which message of the conversation changed, or another cause."""
    miss = item.get("cache_miss")
    if not miss:
        return "-"
    if "message" in miss:
        return f"message {miss['message']} changed"
    return str(miss["cause"]).replace("_", " ")


FINISHED_TASK = Kind(
    "FinishedTask",
    "task",
    "task_id",
    (
        Column("TASK", field_formatter("task_id")),
        Column("ENDED", lambda item: _format_local_time(item.get("finished_at"), "%H:%M:%S"), role=Role.OPTIONAL),
        Column("STATUS", field_formatter("status")),
        Column("MODEL", field_formatter("model"), elastic=True, role=Role.MODEL),
        Column("LOAD", _latency_formatter("load_seconds")),
        Column("TRANSFER", _latency_formatter("transfer_seconds"), hides_if_empty=True),
        Column("QUEUE", _latency_formatter("queue_seconds")),
        Column("PREFILL", _latency_formatter("prefill_seconds")),
        Column("DECODE", _latency_formatter("decode_seconds")),
        Column("PROMPT", field_formatter("prompt_tokens")),
        Column("CACHED", field_formatter("cached_tokens")),
        Column("TOKENS", field_formatter("tokens")),
        Column("MISS", _format_cache_miss, hides_if_empty=True),
        Column("LOOP", field_formatter("loop"), hides_if_empty=True),
        Column("TOKENS/S", field_formatter("tokens_per_second"), wide=True),
        Column("TOTAL", _latency_formatter("seconds"), wide=True),
        Column("DATE", lambda item: _format_local_time(item.get("finished_at"), "%Y-%m-%d"), wide=True),
        Column("HOSTS", field_formatter("hosts"), wide=True),
        Column("CLIENT", field_formatter("client"), wide=True),
        Column("INSTANCE", field_formatter("instance_id"), wide=True),
    ),
)


def format_request_report(report: RequestReport, name: Callable[[str], str]) -> Iterator[str]:
    """State where a request's time went, then list its phases and what overlapped it. `name` replaces IDs in a text."""
    return map(sanitize, _format_report(report, name))


def _format_cache_miss_report(report: RequestReport) -> Iterator[str]:
    """Yield the cause, cost and remedy of the request's prefix cache miss, if it had one."""
    explanation = report["cache_miss"]
    miss = report["task"].get("cache_miss")
    if explanation and miss:
        yield ""
        yield f"cache miss: {explanation['what']}"
        tokens = format_count(miss["lost_tokens"], "token")
        seconds = format_latency(miss.get("lost_seconds"))
        yield f"  {tokens} were prefilled again, which took about {seconds}"
        yield from (f"  {line}" for line in format_hint(explanation["remedy"]))


def _format_routing(report: RequestReport) -> Iterator[str]:
    """Yield why the request went to its replica, and a table of the replicas that were considered."""
    routing = report["routing"]
    if routing is None:
        return
    yield ""
    yield f"routed to {report['task']['instance_id']}: {routing['why']}"
    has_transfers = any("transfer_seconds" in replica for replica in routing["replicas"])
    headings = f"{'QUEUE':>10}{'PREFILL':>10}{'DECODE':>10}"
    if has_transfers:
        headings = f"{'TRANSFER':>10}{headings}"
    if routing["replicas"]:
        yield f"  {'REPLICA':<16}{headings}{'REQUESTS':>10}{'CACHED':>8}  HOSTS"
    for replica in routing["replicas"]:
        phases = replica["queue_seconds"], replica["prefill_seconds"], replica["decode_seconds"]
        times = "".join(f"{format_latency(seconds):>10}" for seconds in phases)
        if has_transfers:
            times = f"{format_latency(replica.get('transfer_seconds')):>10}{times}"
        counts = f"{replica['n_requests']:>10}{replica['cached_tokens']:>8}"
        yield f"  {replica['instance_id']:<16}{times}{counts}  {', '.join(replica['hosts'])}"


def _format_report(report: RequestReport, substitute_names: Callable[[str], str]) -> Iterator[str]:
    """Yield a request's outcome, its actual and usual time per phase, its routing, cache miss and concurrent events."""
    task = report["task"]
    model = substitute_names(task["model"] or "")
    hosts = ", ".join(task["hosts"])
    subject = " on ".join(part for part in (model, hosts) if part) or task["instance_id"]
    yield f"{task['task_id']} ({subject}) {report['why']}"
    if task["finished_at"]:
        error = substitute_names(task["error"] or "")
        outcome = ": ".join(part for part in (task["status"].lower(), error) if part)
        yield f"ended {_format_local_time(task['finished_at'], '%Y-%m-%d %H:%M:%S')}, {outcome}"
    if report["resumed_as"]:
        yield f"the request continued as {report['resumed_as']}"
    yield from _format_phases(report)
    yield from _format_routing(report)
    yield from _format_cache_miss_report(report)
    yield from _format_overlaps(report)


def _format_phases(report: RequestReport) -> Iterator[str]:
    if not report["phases"]:
        return
    yield ""
    yield f"  {'PHASE':<8}{'TIME':>11}{'USUAL':>11}"
    for phase in report["phases"]:
        seconds = format_latency(phase["seconds"])
        usual = format_latency(phase["usual_seconds"])
        yield f"  {phase['phase']:<8}{seconds:>11}{usual:>11}  {phase['detail']}"
    if n_compared := report["compared_requests"]:
        yield f"  (medians of {format_count(n_compared, 'other request')}, scaled to these token counts)"


def _format_overlaps(report: RequestReport) -> Iterator[str]:
    """Yield what else happened on the request's hosts while it ran, with other requests last."""
    yield ""
    yield "meanwhile, on its hosts:" if report["overlaps"] else "the log has nothing else on its hosts at that time"
    requests = [overlap for overlap in report["overlaps"] if overlap["kind"] == "request"]
    others = [overlap for overlap in report["overlaps"] if overlap["kind"] != "request"]
    for overlap in (*others, *requests[:MAX_REQUESTS_LISTED]):
        duration = f" (for {format_latency(overlap['seconds'])})" if overlap["seconds"] else ""
        yield f"  {overlap['kind'].replace('_', ' ')}: {overlap['what']}{duration}"
    n_omitted = report["overlapping_requests"] - MAX_REQUESTS_LISTED
    if n_omitted > 0:
        yield f"  and {format_count(n_omitted, 'more request')}"
