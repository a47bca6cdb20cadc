"""The generic types that tie an RPC method to its parameters, result and events."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Never, cast

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.rpc.calls import format_help

if TYPE_CHECKING:
    from typing_extensions import TypeForm

type Emit[EventT] = Callable[[EventT], Awaitable[None]]


class Method[**Keywords, ParamsT, ResultT, EventT]:
    """An RPC method. Calling it with the keys of `params` builds a request."""

    def __init__(
        self, name: str, params: Callable[Keywords, ParamsT], result: TypeForm[ResultT], event: TypeForm[EventT]
    ) -> None:
        """`params`, `result` and `event` are TypedDicts. `event` is `Never` unless the method streams."""
        self.name = name
        self.params = params
        self._result = result
        self._event = event
        self.is_streaming = cast("object", event) is not Never

    @property
    def __doc__(self) -> str:  # type: ignore[override]  # `help(rpc.drain)` reads it from the instance.
        return format_help(self.name, self.params, self._result, self._event if self.is_streaming else None)

    def __repr__(self) -> str:
        return f"<RPC method {self.name}>"

    def __call__(self, *args: Keywords.args, **params: Keywords.kwargs) -> Request[ResultT, EventT]:
        if args:
            raise UsageError(f"{self.name} takes only keyword arguments")
        return Request(self, params)


class Request[ResultT_co, EventT_co]:
    """A method with its arguments."""

    def __init__(self, method: Method[..., Any, Any, Any], params: JsonObject) -> None:
        self.method = method
        self.params = params
