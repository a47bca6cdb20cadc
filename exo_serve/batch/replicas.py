"""Place the model of a batch, and add temporary replicas."""

from contextlib import ExitStack, suppress
from typing import NamedTuple, cast

from exo_cli.api import Client, ConflictError, ExoError, Hint, Host, JsonObject, NotFoundError, quote, rpc
from exo_serve.batch.requests import ServedModel, identify_source, select_pinned
from exo_serve.batch.rows import MODELS_HINT
from exo_serve.instances import is_hosted, select_matches

_KEEP_ALIVE_SECONDS = 120
"""Removes the added replicas if the command is killed."""
_SHARED_OPTIONS = ("engine", "context_tokens", "kv_bits", "draft")
"""Equal values give equal answers, and let a response migrate between the replicas."""


class ReplicaOptions(NamedTuple):
    """The values of `--start`, `--place` and `--spread`, and whether `--model` is set."""

    start: bool
    place: bool
    spread: bool
    has_model: bool


def place_model(host: Host, client: Client, name: str, capability: str, options: ReplicaOptions) -> rpc.Instance:
    """Start to load a model, or with `--no-place` raise NotFoundError."""
    try:
        if not options.place:
            raise NotFoundError(f"{name} is not placed", f"exo place {quote(name)}", code="no_instance")
        return host.ensure(client, {"model": name, "capability": capability})
    except ExoError as error:
        if not options.has_model:
            hint = Hint.advice(f"add -m MODEL to answer every row with another model than {name}")
            error.hints = (hint, MODELS_HINT) if error.code == NotFoundError.code else (hint, *error.hints)
        raise


def identify_model(host: Host, client: Client, name: str) -> ServedModel:
    """Return the weights and preset of a placed model, which may still be loading.

    Raises ConflictError if its replicas have different weights.
    """
    reply = host.follow(client.stream(rpc.identify_model(model=name)))
    instances = select_matches(reply)
    weights = reply["weights"]
    sources = reply["sources"]
    digests = reply.get("adopted_digests", [])
    if len(select_pinned(weights)) > 1 or len(set(digests)) > 1:
        hints = ("exo runners", Hint("exo delete INSTANCE", "for each replica that should not answer"))
        raise ConflictError(f"the replicas of {name} have different weights", *hints)
    if len(weights) > 1:
        host.console.warning(f"cannot tell whether the replicas of {name} have the same weights", "exo runners")
    elif len(set(map(identify_source, sources))) > 1:
        host.console.warning(f"the replicas of {name} differ in their adopted model or --kv-bits", "exo runners")
    copies = client.call(rpc.models(model=name))["items"] if any(item.get("presets") for item in instances) else []
    preset = next((item for item in copies if item.get("source") == "preset"), None)
    return ServedModel(name, weights, dict(preset or {}), sources, digests)


def spread_replicas(host: Host, client: Client, model: str, cleanup: ExitStack) -> None:
    """Start a replica of the first instance on each available node that has none. `cleanup` unloads them."""
    instances = select_matches(client.call(rpc.instances(model=model)))
    if not instances:
        return
    original = cast("JsonObject", instances[0])
    occupied_node_ids = {node_id for item in instances for node_id in item["nodes"]}
    params = {name: original[name] for name in _SHARED_OPTIONS if original.get(name) is not None}
    if is_hosted(instances[0]):  # Each node's own server has its own options.
        params = {"engine": "hosted"}
    # If `model` names an adapter, place its base model with that adapter.
    params |= {"model": original.get("base_model") or model, "adapter": original.get("adapter")}
    # Each replica is an additional, temporary instance, which is not replaced if its node is lost.
    params |= {"new": True, "reschedule": False, "keep_alive_seconds": _KEEP_ALIVE_SECONDS}
    for node in client.call(rpc.nodes())["items"]:
        # Client-only and cordoned nodes accept no new instances.
        if node["node_id"] in occupied_node_ids or node.get("client") or node.get("cordon"):
            continue
        node_params = cast("rpc.PlaceParams", {**params, "nodes": [node["node_id"]]})
        try:
            cleanup.callback(_unload_when_idle, host, host.place(client, node_params)["instance_id"])
        except ExoError as error:
            host.console.info(f"no replica on {node['name']}: {error.message.splitlines()[0]}")


def _unload_when_idle(host: Host, instance_id: str) -> None:
    with suppress(ExoError):  # Deleting the replica would abort other clients' requests.
        host.call(rpc.set_keep_alive(instance_id=instance_id, keep_alive_seconds=rpc.MIN_KEEP_ALIVE_SECONDS))
