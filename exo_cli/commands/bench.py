"""`exo bench`: measure the throughput and latency of a placed model."""

import re
from dataclasses import replace
from functools import partial
from typing import Annotated

import typer

from exo_cli.api import (
    Column,
    EndpointOption,
    HeadersOption,
    Host,
    Kind,
    OutputOption,
    Table,
    UsageError,
    normalize_model_name,
)
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui.table import Role
from exo_cli.ui.views import field_formatter, format_cell

app = typer.Typer(rich_markup_mode=None, add_completion=False)
MAX_CONCURRENCY = 64


def _format_rate(rate: float | None) -> str:
    return "-" if rate is None else f"{rate:.1f}"


def _format_seconds(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    return f"{seconds * 1000:.1f}ms" if seconds < 1 else f"{seconds:.2f}s"


def _format_range(item: rpc.Benchmark | rpc.TuningTrial, n_digits: int = 1) -> str:
    """Format the lowest and highest sample, or `-` if there are fewer than two."""
    rates = [rate for rate in item["samples"] if rate is not None]
    return f"{min(rates):.{n_digits}f}-{max(rates):.{n_digits}f}" if len(rates) > 1 else "-"


def _format_acceptance(item: rpc.Benchmark) -> str:
    return f"{item['accepted_draft_tokens'] / item['draft_tokens']:.0%}" if item.get("draft_tokens") else "-"


BENCHMARK = Kind(
    "Benchmark",
    "instance",
    "instance_id",
    (
        Column("TEST", field_formatter("test")),
        Column("STREAMS", field_formatter("concurrency")),
        Column("PROMPT", field_formatter("prompt_tokens"), role=Role.OPTIONAL),
        Column("OUTPUT", field_formatter("output_tokens"), role=Role.OPTIONAL),
        Column("TOKENS/S", lambda item: _format_rate(item["tokens_per_second"])),
        Column("RANGE", _format_range, role=Role.OPTIONAL),
        Column("TTFT", lambda item: _format_seconds(item["first_token_seconds"])),
        Column("ITL", lambda item: _format_seconds(item["inter_token_seconds"])),
        Column("DRAFT", lambda item: item.get("draft", "-")),
        Column("ACCEPTED", _format_acceptance),
        Column("ENGINE", field_formatter("engine"), wide=True),
        Column("STRATEGY", field_formatter("strategy"), wide=True),
        Column("MODEL", field_formatter("model"), wide=True),
    ),
)


def _format_speedup(item: rpc.TuningTrial) -> str:
    return "-" if item["speedup"] is None else f"{item['speedup']:.2f}x"


def _format_result(item: rpc.TuningTrial) -> str:
    return str(item["result"]).replace("_", " ") + (", kept" if item["is_chosen"] else "")


def _format_nodes(item: rpc.TuningTrial) -> str:
    return format_cell("+".join(item["node_names"]))


TRIAL = Kind(
    "TuningTrial",
    "instance",
    "instance_id",
    (
        Column("NODES", _format_nodes, wide=True),
        Column("OPTIONS", lambda item: format_cell(item["options"] or "(defaults)"), elastic=True),
        Column("PREFILL", lambda item: _format_rate(item["prefill_tokens_per_second"])),
        Column("DECODE", lambda item: _format_rate(item["decode_tokens_per_second"])),
        Column("EDIT", lambda item: _format_rate(item["edit_tokens_per_second"]), role=Role.OPTIONAL),
        Column("PREDICTED", lambda item: _format_seconds(item["predicted_seconds"]), wide=True),
        Column("MEASURED", lambda item: _format_seconds(item["measured_seconds"]), wide=True),
        Column("SPEEDUP", _format_speedup),
        Column("RANGE", partial(_format_range, n_digits=2), role=Role.OPTIONAL),
        Column("RESULT", _format_result),
        Column("ERROR", field_formatter("error"), elastic=True, role=Role.MESSAGE),
    ),
)


@app.command()
def bench(
    ctx: typer.Context,
    instance: Annotated[
        str | None,
        typer.Argument(metavar="INSTANCE", help="Instance ID or model name; optional if only one is placed."),
    ] = None,
    prompt_tokens: Annotated[
        int | None,
        typer.Option(
            min=1, metavar="N", help="Prompt length of the prefill test.", show_default="512, up to half the context"
        ),
    ] = None,
    output_tokens: Annotated[
        int | None,
        typer.Option(
            min=2, metavar="N", help="Tokens to decode per stream.", show_default="64, up to half the context"
        ),
    ] = None,
    concurrency: Annotated[
        str, typer.Option(metavar="N,...", help="Numbers of concurrent streams, one decode test for each.")
    ] = "1,4",
    runs: Annotated[int, typer.Option(min=1, max=100, metavar="N", help="Runs per test, after one warm-up.")] = 3,
    tune: Annotated[
        bool, typer.Option("--tune", help="Try other nodes, threads, batches and drafts, and keep the fastest.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Let --tune download the model to other nodes.")] = False,
    timeout: Annotated[
        float | None, typer.Option(metavar="TIME", help="Time limit for all tests.", show_default="no limit")
    ] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """Measure the throughput and latency of a placed model.

    Reports the median run of each test: tokens per second over all streams, time to first token (TTFT) and inter-token
    latency (ITL). Prompts are random, and the built-in engines ignore end-of-sequence tokens.

    If the instance speculates, one stream also edits a text, without and with drafts. With a draft model or MTP head,
    it then does the same for new prose.

    For a split model, a second table shows how long each rank computed and how long it waited for the network or other
    ranks. The rank that waits least is the bottleneck.

    --tune reloads the model for each trial and times one stream. In a cluster, it first races the planner's three best
    placements on an agent's step, and asks before any download. It keeps other nodes or options only if they are at
    least 10% faster in two comparisons. Later placements of the model get them too, unless they set their own.
    """
    host = Host.of(ctx)
    stream_counts = _parse_concurrency(concurrency)
    params: rpc.BenchParams = {
        "instance": instance and normalize_model_name(instance.removeprefix("instance/")),
        "prompt_tokens": prompt_tokens,
        "output_tokens": output_tokens,
        "concurrency": stream_counts,
        "runs": runs,
    }
    if tune:
        _tune(host, params, timeout, allow_download=yes)
        return
    with host.connect() as client:
        stream = client.stream(rpc.bench(**params), deadline_seconds=timeout)
        reply = host.follow(stream, partial(_show_progress, host))

    items = reply["items"]
    table_kind = BENCHMARK
    if host.truncates_lines:  # To save width on a terminal, hide the speculative decoding columns if they are empty.
        has_drafts = any("draft" in item or item.get("draft_tokens") for item in items)
        if not has_drafts:
            columns = tuple(column for column in table_kind.columns if column.header not in {"DRAFT", "ACCEPTED"})
            table_kind = replace(table_kind, columns=columns)
    host.show_list(table_kind, reply)
    if host.prints_default_table and len(items[0]["ranks"]) > 1:  # a split model
        _show_ranks(host, items)
    warnings = [warning for item in items for warning in item["warnings"]]
    for warning in dict.fromkeys(warnings):
        host.console.info(f"warning: {warning}")


def _show_progress(host: Host, event: rpc.ProgressEvent) -> None:
    host.console.progress(str(event.get("text", "")))


def _tune(host: Host, params: rpc.BenchParams, timeout: float | None, *, allow_download: bool) -> None:
    """Run the tuning trials, print them, and say which nodes and options the model keeps."""
    with host.connect() as client:
        if not allow_download and host.console.can_ask:
            rivals = client.call(rpc.tune(**params, dry_run=True))["items"]
            if downloads := _describe_downloads(rivals):
                answer = host.console.ask(f"Download up to {downloads}? [y/N]")
                allow_download = answer.strip().lower() in {"y", "yes"}
        request = rpc.tune(**params, allow_download=allow_download, **host.command_metadata())
        reply = host.follow(client.stream(request, deadline_seconds=timeout), partial(_show_progress, host))
    items = reply["items"]
    table_kind = TRIAL
    if len(set(map(_format_nodes, items))) > 1:
        table_kind = replace(TRIAL, columns=tuple(replace(column, wide=False) for column in TRIAL.columns))
    host.show_list(table_kind, reply)
    chosen = next(item for item in items if item["is_chosen"])
    model = format_cell(chosen["model"])
    if chosen["result"] == "original":
        host.console.info(f"no option is clearly faster, so {model} keeps its own")
    else:
        nodes = "" if chosen["node_names"] == items[0]["node_names"] else f" on {_format_nodes(chosen)}"
        host.console.info(f"{model} now runs{nodes} with {format_cell(chosen['options'] or 'the default options')}")
    if downloads := _describe_downloads(items):
        host.console.info(f"with --yes, exo would download up to {downloads}")


def _describe_downloads(items: list[rpc.TuningTrial]) -> str:
    """Return a phrase such as `4.7 GB to try mac, and 2.1 GB to try pc+mac`, or "" if nothing needs a download."""
    untried = (item for item in items if item["download_bytes"])
    return ", and ".join(f"{format_bytes(item['download_bytes'])} to try {_format_nodes(item)}" for item in untried)


def _parse_concurrency(text: str) -> list[int]:
    """Parse a list of stream counts such as `1,4,8`, dropping duplicates. Raises UsageError."""
    parts = [part.strip() for part in text.split(",")]
    if not all(re.fullmatch("[0-9]{1,3}", part) and 1 <= int(part) <= MAX_CONCURRENCY for part in parts):
        raise UsageError(
            f"--concurrency: {text!a} is not a list of numbers from 1 to {MAX_CONCURRENCY}",
            "exo bench --concurrency 1,4,8",
        )
    return list(dict.fromkeys(map(int, parts)))


def _show_ranks(host: Host, items: list[rpc.Benchmark]) -> None:
    """Print each rank's compute and wait time in each test."""
    rows = tuple(
        (item["test"], str(item["concurrency"]), item.get("draft", "-"), *_format_rank(rank))
        for item in items
        for rank in item["ranks"]
    )
    headers = ("TEST", "STREAMS", "DRAFT", "RANK", "NODE", "COMPUTE", "WAIT", "BUSY")
    table = Table(headers, rows, elastic=frozenset({headers.index("NODE")}))
    host.console.data("")
    host.console.table(table, headers=host.headers, plain=not host.truncates_lines)
    if any(rank["wait_seconds"] is None for item in items for rank in item["ranks"]):
        host.console.info("ranks marked - cannot time communication separately from compute")


def _format_rank(rank: rpc.BenchmarkRank) -> tuple[str, ...]:
    compute = rank["compute_seconds"]
    wait = rank["wait_seconds"]
    busy = f"{compute / (compute + wait):.0%}" if compute and wait is not None else "-"
    return str(rank["rank"]), rank["node_name"], _format_seconds(compute), _format_seconds(wait), busy
