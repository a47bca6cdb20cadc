"""The part of `Host` with which `exo launch` gets an instance, on a `StandInNode`."""

from types import SimpleNamespace


def make_launch_host(node, *, ask=None, offer_overcommit=lambda _error: False):
    """Return a host whose instances are ready at once. It is interactive if it can `ask`, and collects `warnings`."""
    warnings = []
    return SimpleNamespace(
        warnings=warnings,
        is_interactive=ask is not None,
        ensure=lambda _client, params: node.ensure(params, lambda event: warnings.append(event["text"]))["item"],
        place=lambda _client, params: node.place(**params)["item"],
        wait_until_ready=lambda _client, item, _timeout_seconds: item,
        offer_overcommit=offer_overcommit,
        console=SimpleNamespace(ask=ask, note=print, info=print),
    )
