"""Correlate availability signals into incidents, in bounded memory.

The tracker has an incident for each fault, with an outage for each instance that it affected. An outage lasts until
that instance or its replacement is ready, or until the model is deleted. `downtime` says when a whole model was down.
`root_cause` groups related incidents, and `recurrence` those that repeat.
"""

from exo_cli.engine.core.replay.incidents.faults import (
    ABSENCE_KINDS,
    HOST_KINDS,
    MAX_REQUESTS,
    RUNNER_KINDS,
    Incident,
    IncidentKind,
    InstanceInfo,
    Outage,
    Position,
    RootCause,
)
from exo_cli.engine.core.replay.incidents.history import MAX_INCIDENTS
from exo_cli.engine.core.replay.incidents.tracker import IncidentTracker

__all__ = [
    "ABSENCE_KINDS",
    "HOST_KINDS",
    "MAX_INCIDENTS",
    "MAX_REQUESTS",
    "RUNNER_KINDS",
    "Incident",
    "IncidentKind",
    "IncidentTracker",
    "InstanceInfo",
    "Outage",
    "Position",
    "RootCause",
]
