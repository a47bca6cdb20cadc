"""What a client waits for when it calls each RPC method, in words for the user."""

from contextlib import closing
from typing import Any, cast

from exo_cli.engine.client.endpoint import ResponseStream
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.rpc.request import Method
from exo_cli.engine.system.waits import waiting_for

_SUBJECTS = {
    method.name: subject
    for subject, methods in {
        "the node to inspect the model and plan its placement": (rpc.place, rpc.ensure, rpc.apply),
        "the master to accept the change": (rpc.delete, rpc.restart, rpc.forget, rpc.set_keep_alive, rpc.uncordon),
        "the model to be looked up": (rpc.pull_model, rpc.convert_model, rpc.add_preset, rpc.model_info),
        "the model files to be read": (rpc.models, rpc.verify_model, rpc.import_model, rpc.identify_model),
        "the model files to be deleted": (rpc.remove_model,),
        "search results from Hugging Face": (rpc.search_models,),
        "the hardware to be timed and checked against the catalog": (rpc.fit_models, rpc.recommend_models),
        "the model to respond": (rpc.chat, rpc.embed, rpc.image),
        "the other nodes to respond": (rpc.cluster_models, rpc.tasks, rpc.finished_tasks, rpc.rotate),
    }.items()
    for method in methods
}
_WATCH_METHODS = frozenset(method.name for method in (rpc.events, rpc.watch, rpc.node_logs, rpc.runner_logs))
"""Methods whose silence only means that nothing has happened."""


def describe_wait(method: Method[..., Any, Any, Any]) -> str:
    """Return the subject for `waiting_for`."""
    return _SUBJECTS.get(method.name, "the node to respond")


def announce_waits(events: ResponseStream, method: Method[..., Any, Any, Any]) -> ResponseStream:
    """Yield a stream's events and return its result, telling the CLI what it waits for while `next` blocks."""
    if method.name in _WATCH_METHODS:  # A watch is expected to be silent.
        return (yield from events)
    with closing(events):
        while True:
            try:
                with waiting_for(describe_wait(method)):
                    event = next(events)
            except StopIteration as stop:
                return cast("dict[str, Any]", stop.value)
            yield event
