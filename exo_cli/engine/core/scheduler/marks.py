"""Marks: the reasons for which the reconciler takes a step, and the replacement that a policy proposes for one."""

from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

from exo_cli.engine.core.events import Event
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement import Plan


class Need(StrEnum):
    """What a marked replica needs."""

    TRIAL = "trial"  # Its trial by `exo bench --tune` is abandoned, or has lost a node.
    INSTANCE = "instance"  # It has lost its instance.
    RECOVERY = "recovery"  # Its runner has failed.
    RELOCATION = "relocation"  # It cannot serve where it is.
    DRAIN = "drain"  # It is on a cordoned node.
    SPREAD = "spread"  # It may have a better place.
    SPEC = "spec"  # A request has resized it, and no longer uses it.
    ROLLOUT = "rollout"  # It is unplaced or obsolete, or its version does not work. This mark stands for all replicas.


class Mark(NamedTuple):
    """A replica's need. The flags say which of the master's timers have run out."""

    need: Need
    placement_id: str = ""
    allow_download: bool = False
    is_rejoin_overdue: bool = False
    is_pause_over: bool = False
    is_retry_due: bool = False


class Replacement(NamedTuple):
    """The plan of an instance's successor, which inherits the `placement` of `predecessor`."""

    predecessor: Instance
    plan: Plan


class FirstInstance(NamedTuple):
    """The plan of a new replica's first instance."""

    placement_id: str
    spec: ModelSpec
    plan: Plan


class Resumption(NamedTuple):
    """A paused instance, which runs on as before."""

    instance: Instance


Step = Sequence[Event | Replacement | FirstInstance | Resumption]
"""What a policy proposes: events that start and end no instance, and the instances for the reconciler to create."""
