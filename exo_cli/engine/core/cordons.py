"""Cordons: which nodes are to be left, and which instances are on their way to others. All of it is in the state."""

from collections.abc import Iterable
from datetime import datetime

from exo_cli.engine.core.idleness import serves
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State


def cordoned(state: State, node_ids: Iterable[str] = ()) -> list[str]:
    """The nodes of the cluster that are cordoned, of these or (without any) of all."""
    named = set(node_ids)
    return [each for each in state.cordons if each in state.nodes and (not named or each in named)]


def said(node_ids: list[str]) -> str:
    """For who wonders why they get nothing: `node a is cordoned`."""
    return f"{'node' if len(node_ids) == 1 else 'nodes'} {', '.join(node_ids)} {_is(node_ids)} cordoned"


def _is(node_ids: list[str]) -> str:
    return "is" if len(node_ids) == 1 else "are"


def replacement_of(state: State, instance_id: str) -> Instance | None:
    """The instance that was placed to stand in for another one."""
    return next((each for each in state.instances.values() if each.replaces == instance_id), None)


def is_leaving(state: State, instance: Instance) -> bool:
    """Whether an instance goes as soon as it can: others are to be asked rather, where there are any."""
    if any(node_id in state.cordons for node_id in instance.node_ids):
        return True
    other = replacement_of(state, instance.instance_id)
    return other is not None and serves(state, other)


def staying(state: State, instances: Iterable[Instance]) -> list[Instance]:
    """Those that do not leave, in the same order; all of them where every one does."""
    every = list(instances)
    return [each for each in every if not is_leaving(state, each)] or every


def is_overdue(state: State, instance: Instance, at: datetime) -> bool:
    """Whether the time is over that somebody gave to what is on one of its nodes."""
    for node_id in instance.node_ids:
        cordon = state.cordons.get(node_id)
        if cordon is None or cordon.ends_after_seconds is None or cordon.since is None:
            continue
        if (at - cordon.since).total_seconds() >= cordon.ends_after_seconds:
            return True
    return False
