"""The generic types that tie an RPC method to its parameters, result and events."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Generic, Never, ParamSpec, TypeVar, cast

from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.rpc.renames import add_aliases

if TYPE_CHECKING:
    from typing_extensions import TypeForm

Keywords = ParamSpec("Keywords")
ParamsT = TypeVar("ParamsT")
ResultT = TypeVar("ResultT")
EventT = TypeVar("EventT")
Emit = Callable[[EventT], Awaitable[None]]


class Method(Generic[Keywords, ParamsT, ResultT, EventT]):
    """An RPC method. Calling it with the keys of `params` builds a request."""

    def __init__(
        self, name: str, params: Callable[Keywords, ParamsT], result: "TypeForm[ResultT]", event: "TypeForm[EventT]"
    ) -> None:
        """`params`, `result` and `event` are TypedDicts. `event` is `Never` unless the method streams."""
        self.name, self.params, self._result = name, params, result
        self.is_streaming = cast("object", event) is not Never

    def __call__(self, *_args: Keywords.args, **params: Keywords.kwargs) -> "Request[ResultT, EventT]":
        """Build a request."""
        return Request(self, params)

    def add_aliases(self, result: Any) -> Any:
        """Return a result whose resources have both their standard and their released keys."""
        for resource in getattr(self._result, "__args__", ()):
            if "item" in result:
                result = {**result, "item": add_aliases(resource.__name__, result["item"])}
            if "items" in result:
                result = {**result, "items": [add_aliases(resource.__name__, item) for item in result["items"]]}
        return result


class Request(Generic[ResultT, EventT]):
    """A method with its arguments."""

    def __init__(self, method: Method[..., Any, ResultT, EventT], params: JsonObject) -> None:
        """`params` is sent as it is."""
        self.method, self.params = method, params


def to_request(request: "Request[Any, Any] | str", params: JsonObject) -> "Request[Any, Any]":
    """Return a typed request unchanged, or build one from a method name and its parameters, as plugins pass them."""
    return Request(Method(request, dict, object, object), params) if isinstance(request, str) else request
