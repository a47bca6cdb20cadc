"""Replays: what `exo replay -o json` prints, field by field, as `shapes` does for all else."""

from typing import Any

from pydantic import BaseModel

from exo_cli.engine.core.state import State
from exo_cli.schemas.models import Plain, Reason


class Finding(BaseModel):
    """Something in a log that should not be."""

    kind: str
    id: str
    since_index: int
    until_index: int | None
    events: list[int]
    why: str
    remedy: str
    look: str | None


class Replay(BaseModel):
    """What a log adds up to, and what was asked of it."""

    format: str | None
    events: int
    first_index: int | None
    last_index: int
    state_hash: str
    torn_tail: Any
    state: State
    findings: list[Finding]
    notes: Plain
    compared: list[Plain] | None = None
    story: Plain | None = None
    why: list[Reason] | None = None
    statistics: Plain | None = None
    moments: list[Plain] | None = None


class Alignment(BaseModel):
    """Several logs side by side."""

    logs: list[Plain]
    agreed_upto: int
    first_difference: Plain | None
    history: str
    findings: list[Finding]
    events: int
    state_hash: str
    notes: Plain


class Lanes(BaseModel):
    """What was in which state when."""

    first_index: int
    last_index: int
    first_at: str | None
    last_at: str | None
    left_out: int
    lanes: list[Plain]
    findings: list[Finding]


class Trial(BaseModel):
    """What is found in an edited log."""

    findings: list[Finding]
    vanished: list[Finding]
    new: list[Finding]
    grave: bool


class Parting(BaseModel):
    """Where another reducer comes to another state."""

    records: int
    parts_at: Any
    there: Any
    at_end: list[Plain]
    torn_tail: Any


class Rerun(BaseModel):
    """Whether a recording has the same effects today."""

    path: str
    format: str
    version: str
    node_id: str
    inputs: int
    difference: Plain | None
    torn_tail: str | None
