"""Place the model of a batch, and add temporary replicas."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple, cast

from exo_cli.api import Client, ExoError, Host, JsonObject, NotFoundError, quote, rpc

_KEEP_ALIVE_SECONDS = 120
"""Removes the added replicas if the command is killed."""
_SHARED_OPTIONS = ("engine", "context_tokens", "kv_bits", "draft")
"""Equal values give equal answers, and let a response migrate between the replicas."""


class ReplicaOptions(NamedTuple):
    """The values of `--start`, `--place` and `--spread`."""

    start: bool
    place: bool
    spread: bool


def select_matches(reply: rpc.InstanceList) -> list[rpc.Instance]:
    """Return the instances of the model that was asked for."""
    return [item for item in reply["items"] if item["instance_id"] in reply.get("matches", ())]


@contextmanager
def provide_replicas(
    host: Host, client: Client, model: str, capability: str, options: ReplicaOptions
) -> Iterator[None]:
    """Place a model if needed. With `spread`, add replicas for the duration of the block, without waiting for them."""
    instances = select_matches(client.call(rpc.instances(model=model)))
    if not instances:
        if not options.place:
            raise NotFoundError(f"{model} is not placed", f"exo place {quote(model)}", code="no_instance")
        item = host.place(client, {"model": model, "evict": True, "again": True, "capability": capability})
        instances = [host.wait_until_ready(client, item, None)]
    added = list[str]()
    try:
        if options.spread:
            added.extend(_spread(host, client, model, instances))
        yield
    finally:
        for instance_id in added:
            # Unlike a deletion, this lets another client's request finish.
            request = rpc.set_keep_alive(instance_id=instance_id, keep_alive_seconds=rpc.UNLOAD_WHEN_IDLE_SECONDS)
            with suppress(ExoError):
                host.call(request)


def _spread(host: Host, client: Client, model: str, instances: list[rpc.Instance]) -> Iterator[str]:
    """Place a replica of the first instance on each available node that has none, and yield the new instance IDs."""
    first = cast("JsonObject", instances[0])
    occupied = {node_id for item in instances for node_id in item["nodes"]}
    params = {name: first[name] for name in _SHARED_OPTIONS if first.get(name) is not None}
    params |= {"model": first.get("base_model") or model, "adapter": first.get("adapter")}
    params |= {"new": True, "reschedule": False, "keep_alive_seconds": _KEEP_ALIVE_SECONDS}
    for node in client.call(rpc.nodes())["items"]:
        if node["node_id"] in occupied or node.get("client") or node.get("cordon"):
            continue
        node_params = cast("rpc.PlaceParams", {**params, "nodes": [node["node_id"]]})
        try:
            replica = host.place(client, node_params)
            yield replica["instance_id"]
        except ExoError as error:
            host.console.info(f"no replica on {node['name']}: {error.message.splitlines()[0]}")
