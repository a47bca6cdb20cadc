"""The client side of `exo doctor --self-test`: progress, the report's tables, and the verdict.

A trial runs one model on one node or split across two. Its `errors` are differences from the reference logprobs.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import cast, get_args

from exo_cli.api import FailedError, Host, InfeasibleError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import get_json_path
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.table import Role, align_rows


def _number_formatter(key: str, digits: int) -> Callable[[views.Item], str]:
    def format_number(item: views.Item) -> str:
        value = get_json_path(item, key)
        return "-" if value is None else f"{value:.{digits}f}"

    return format_number


def _format_split(trial: rpc.SelfTestTrial) -> str:
    return "/".join(filter(None, (trial["strategy"], trial.get("transport")))) or "-"


def _format_drafts(trial: rpc.SelfTestTrial) -> str:
    """Format accepted/proposed draft tokens: `none` if there were no drafts, `-` if the trial has no count."""
    if (drafts := trial.get("draft_tokens")) is None:
        return "-"
    return f"{trial['accepted_draft_tokens']}/{drafts}" if drafts else "none"


_STATUS = views.Column("STATUS", views.field_formatter("status"), role=Role.STATUS)
_DETAIL = views.Column("DETAIL", views.field_formatter("detail"), role=Role.MESSAGE)
_REPORT = views.Kind("SelfTest", "self-test", "status", ())
_NODE = views.Kind(
    "SelfTestNode",
    "node",
    "node",
    (
        views.Column("NODE", views.field_formatter("node")),
        _STATUS,
        views.Column("EXO", views.field_formatter("version")),
        *(
            views.Column(key.upper(), views.field_formatter(key), role=Role.MESSAGE)
            for key in ("system", "device", "libraries")
        ),
        _DETAIL,
    ),
)
_TRIAL = views.Kind(
    "SelfTestTrial",
    "trial",
    "model",
    (
        views.Column("NODES", lambda trial: "+".join(trial["nodes"])),
        views.Column("SPLIT", _format_split),
        views.Column("DEVICE", views.field_formatter("device"), hides_if_empty=True),
        views.Column("MODEL", views.field_formatter("model")),
        _STATUS,
        *(views.Column(mode.upper(), _number_formatter(f"errors.{mode}", 3)) for mode in get_args(rpc.SelfTestMode)),
        views.Column("LIMIT", _number_formatter("limit", 2)),
        views.Column("DRAFTS", _format_drafts),
        views.Column("TOK/S", _number_formatter("tokens_per_second", 0)),
        views.Column("MLX-LM", _number_formatter("mlx_lm_tokens_per_second", 0)),
        _DETAIL,
    ),
)


def _format_largest_error(trial: rpc.SelfTestTrial) -> str:
    """Format the trial's largest logprob error over all test modes, or `-` if none was measured."""
    if not trial.get("errors"):
        return "-"
    errors = [get_json_path(trial, f"errors.{mode}") for mode in get_args(rpc.SelfTestMode)]
    nonzero_errors = cast("list[float]", [error for error in errors if error])
    return f"{max(nonzero_errors, default=0.0):.3f}"


_TRIAL_SUMMARY = replace(
    _TRIAL,
    columns=(
        *_TRIAL.columns[:5],
        views.Column("ERROR", _format_largest_error),
        views.Column("TOK/S", _number_formatter("tokens_per_second", 0)),
        views.Column("MLX-LM", _number_formatter("mlx_lm_tokens_per_second", 0), role=Role.OPTIONAL),
        _DETAIL,
    ),
)


def _print_tables(host: Host, report: rpc.SelfTest) -> None:
    """Print the node and trial tables in full, for bug reports, or summarize the trials if rows would wrap."""
    nodes = views.build_table(_NODE, report["nodes"])
    trials = views.build_table(_TRIAL, report["trials"])
    table_width = max(len(line) for table in (nodes, trials) for line in align_rows((table.headers, *table.rows)))
    terminal_width = host.console.columns if host.truncates_lines else None
    is_narrow = terminal_width is not None and 0 < terminal_width < table_width
    if is_narrow:
        trials = views.build_table(_TRIAL_SUMMARY, report["trials"])
    # A plain table is printed as it is. Any other is fitted to the terminal's width.
    host.console.table(nodes, headers=host.headers, plain=not is_narrow)
    host.console.data("")
    host.console.table(trials, headers=host.headers, plain=not is_narrow)
    if is_narrow:
        host.console.info("for all columns: exo doctor --self-test > self-test.txt")


def run_self_test(host: Host) -> None:
    """Run the self-test and print its report. Raises ExoError unless it passed."""
    with host.connect_or_start("self-test") as client:
        reply = host.follow(client.stream(rpc.self_test()), lambda event: host.console.progress(event["text"]))
    report = reply["item"]
    if host.prints_default_table:
        _print_tables(host, report)
    else:
        host.show_item(_REPORT, reply)
    if report["status"] == "skipped":
        raise InfeasibleError("no node could run the self-test", "exo doctor")
    if report["status"] == "failed":
        failures = [[node["node"]] for node in report["nodes"] if node["status"] == "failed"]
        failures += [trial["nodes"] for trial in report["trials"] if trial["status"] == "failed"]
        raise _describe_failure(failures)
    is_partial = any(item["status"] == "skipped" for item in (*report["nodes"], *report["trials"]))
    host.console.success("the self-test passed" + (", but skipped some nodes or trials" if is_partial else ""))


def _describe_failure(failures: Sequence[Sequence[str]]) -> FailedError:
    """Build an error that names the failed nodes and links. Each failure is one node or the two nodes of a link.

    If several links failed and all share a node, name that node instead of the links.
    """
    failed_nodes = list(dict.fromkeys(group[0] for group in failures if len(group) == 1))
    failed_links = list(dict.fromkeys(tuple(group) for group in failures if len(group) > 1))
    shared_nodes = []
    if len(failed_links) > 1:
        shared_nodes = [node for node in failed_links[0] if all(node in link for link in failed_links)]
    if shared_nodes:
        link_names = [f"the links of {node}" for node in shared_nodes]
        suspect_nodes = failed_nodes + shared_nodes
    else:
        link_names = [f"the link between {a} and {b}" for a, b in failed_links]
        suspect_nodes = failed_nodes + [node for link in failed_links for node in link]
    hints = (Hint(f"exo node show {node}", "shows which machine this is") for node in dict.fromkeys(suspect_nodes))
    return FailedError(f"the self-test failed on {', '.join(failed_nodes + link_names)}", *hints, code="self_test")
