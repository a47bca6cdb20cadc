"""What each RPC method does, by its name on the wire. `help()` and the keyword check read this."""

import re
from typing import Any, NamedTuple


class Call(NamedTuple):
    """A method's description. `keywords` selects its own, if it shares its parameter type with other methods."""

    summary: str
    keywords: tuple[str, ...] = ()


QUERIES = {
    "status": Call("Summarize the cluster's health, as this node sees it."),
    "cluster": Call("Describe the cluster and its members."),
    "nodes": Call("List the nodes."),
    "node": Call("Describe a node (default: this one). `installed` adds its own software.", ("node_id", "installed")),
    "topology": Call("List the links between nodes."),
    "runners": Call("List the runners."),
    "instances": Call(
        "List the instances. The result's `matches` has those that serve `model`.", ("model", "details", "local")
    ),
    "identify_model": Call("Like `instances` with `details`, but report the progress of hashing.", ("model",)),
    "placement_file": Call("Return the cluster's models as the `text` of a placement file."),
    "revisions": Call("List the last ten versions of what was declared for each model, or for `model`."),
    "why": Call("Explain what the planner is doing or waiting for."),
    "models": Call(
        "List this node's stored models and presets, or only `model`. `disk_use` adds the sizes of all of exo's files.",
        ("model", "presets", "presets_only", "details", "disk_use"),
    ),
    "cluster_models": Call("List the stored models of every node."),
    "model_info": Call(
        "Describe a model. `brief` omits capabilities; `local` asks no peer.", ("model", "brief", "local")
    ),
    "search_models": Call("Search the catalog and the hub."),
    "fit_models": Call("List how the catalog's models that match `words` would fit.", ("words", "measure_speeds")),
    "recommend_models": Call("Recommend models for this cluster."),
    "chat": Call("Answer `messages`. Each `chunk` event has more `text`. Options such as max_tokens go in `sampling`."),
    "image": Call("Generate or edit images."),
    "embed": Call("Embed `inputs`, or rank them for `query`."),
    "bench": Call("Measure an instance's speed."),
    "tasks": Call("List the running requests."),
    "own_tasks": Call("List the requests that run on this node."),
    "finished_tasks": Call("List the latest finished requests."),
    "task": Call("Describe a request."),
    "state": Call("Return the raw state, and the `cursor` from which `events` continues it."),
    "events": Call("Stream the event log: one `begun` event, then events that each have a `record` and its `cursor`."),
    "watch": Call("Stream a whole list, at the start and after every change."),
    "wait": Call("Wait until resources meet a condition."),
    "node_logs": Call("Stream the last lines of a node's log (default: this node's).", ("node_id", "lines", "follow")),
    "runner_logs": Call("Stream the last lines of a runner's log.", ("runner_id", "lines", "follow")),
    "own_lines": Call("Read a page of a log on this node."),
    "complete": Call("List shell completions."),
}
CHANGES = {
    "apply": Call("Declare the desired state of `models`. The master converges on it; `wait` for `rollout/MODEL`."),
    "drain": Call(
        "Cordon a node and move its instances. `force` deletes those that remain after the timeout (default: 600 s).",
        ("node_id", "timeout_seconds", "force"),
    ),
    "uncordon": Call(
        "Allow placement on a node again. `reset_limits` also drops its learned memory limits.",
        ("node_id", "reset_limits"),
    ),
    "promote": Call(
        "Make a node the master. With `force`, this node takes over without a quorum, as in `exo cluster recover`.",
        ("node_id", "timeout_seconds", "force"),
    ),
    "dismiss": Call("Retire a node that has left the cluster.", ("node_id",)),
    "claim": Call("Keep an on-demand node running until this connection closes."),
    "keep_node": Call("Make an on-demand node last, as if it had been started by hand."),
    "stop_voting": Call("Give up this node's vote."),
    "stop": Call("Stop this node."),
    "restart_node": Call("Begin to restart a node (default: this one) with the same options.", ("node_id",)),
    "reconfigure_node": Call("Begin to restart this node with other options."),
    "invite": Call("Create a join code for one machine."),
    "rotate": Call("Replace the cluster's secret."),
    "keep_secret": Call("Stage a new secret on this node."),
    "take_secret": Call("Switch this node to the staged secret."),
    "measure_links": Call("Measure this node's links again."),
    "measure_speed": Call("Begin to measure this node's devices."),
    "self_test": Call("Run the cluster's self-test."),
    "self_test_baseline": Call("Time mlx-lm on this node, for the self-test."),
    "self_test_llamacpp": Call("Run the self-test's llama.cpp trials on this node."),
    "place": Call("Place a model, and return its instance without waiting until it is ready."),
    "ensure": Call(
        "Return a ready instance that can serve a request. Load the model, or lengthen its context, if needed."
    ),
    "delete": Call(
        "Begin to delete an instance or a model. `unload` keeps it declared, and `drain` lets its requests finish.",
        ("instance_id", "unload", "cancel", "drain", "batch_id"),
    ),
    "keep": Call("Set an instance's idle timeout, or remove it with 0.", ("instance_id", "keep_alive_seconds")),
    "restart": Call("Restart all runners of an instance, given it or one of them.", ("instance_id", "runner_id")),
    "check_weights": Call("List the instances whose files have changed on this node, and begin to reload them."),
    "forget": Call("Remove a stale runner from the state.", ("runner_id",)),
    "pull_model": Call("Download a model to this node.", ("model",)),
    "verify_model": Call("Check a model's files against their checksums.", ("model",)),
    "remove_model": Call(
        "Delete a preset or a model's files; with `force`, even if others need them.", ("model", "force", "confirmed")
    ),
    "remove_download": Call("Delete the files of a downloaded model.", ("model",)),
    "import_model": Call("Import the absolute `path` under the name `model`.", ("path", "model")),
    "convert_model": Call("Quantize `model` as `name`, to `bits` or else to mixed widths.", ("model", "name", "bits")),
    "add_preset": Call("Save a preset."),
    "tune": Call("Find and save the fastest options for an instance."),
    "cancel_task": Call("Cancel a request."),
}
CALLS = QUERIES | CHANGES
METADATA_KEYWORDS = ("command_id", "client", "user")


def list_keywords(name: str, params: Any) -> dict[str, object]:
    """Return a method's own keywords with their types, given its name and parameter type."""
    declared: dict[str, object] = getattr(params, "__annotations__", {})
    if name not in CALLS or not CALLS[name].keywords:
        return declared
    return {key: declared[key] for key in (*CALLS[name].keywords, *METADATA_KEYWORDS) if key in declared}


def format_help(name: str, params: Any, result: object, event: object | None) -> str:
    """Describe a method, its keywords and its result. `event` is None unless it streams."""
    from inspect import cleandoc  # This import would slow down every command's start.

    call = CALLS.get(name, Call(f"Call {name}."))
    keywords = list_keywords(name, params)
    sections = [call.summary]
    if keywords and not call.keywords:
        sections.append(cleandoc(params.__doc__ or ""))
    if keywords:
        sections.append(
            "\n    ".join(["Keywords:", *(f"{key}: {_format_type(hint)}" for key, hint in keywords.items())])
        )
    usage = "`client.call`" if event is None else f"`client.stream` yields {_format_type(event)}, and"
    return "\n\n".join([*sections, f"{usage} returns {_format_type(result)}."])


def _format_type(hint: object) -> str:
    return hint.__name__ if isinstance(hint, type) else re.sub(r"\w+\.", "", str(hint))
