"""Redaction: nothing that somebody wrote gets through, and what is wrong in the log is as wrong as before."""

import re
import typing
from datetime import datetime
from enum import Enum
from itertools import count

import pytest
from hypothesis import given, settings
from pydantic import BaseModel

from exo_cli.engine.core.events import Event, InstanceCreated, Record
from exo_cli.engine.core.protocol.log_format import SegmentHeader, encode_header, encode_record
from exo_cli.engine.core.reducer import apply, apply_to_copy
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.redaction import Redactor
from exo_cli.engine.core.runners import RunnerStatus
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import Task
from tests.support.builders import a_record, an_instance
from tests.support.hypothesis_strategies import LOGS

SECRET = "Secret"


def members(union):
    return typing.get_args(typing.get_args(union)[0])


def filled(kind, secrets):
    """A value of this type in which every string that may be anything is a secret of its own."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Annotated:
        return filled(arguments[0], secrets)
    if origin is typing.Literal:
        return arguments[0]
    if origin is tuple:
        return tuple(filled(each, secrets) for each in arguments if each is not Ellipsis)
    if arguments:
        return filled(arguments[0], secrets)
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        fields = {name: filled(each.annotation, secrets) for name, each in kind.model_fields.items()}
        return kind.model_validate(fields | ({"strategy": "pipeline"} if "strategy" in fields else {}))
    if isinstance(kind, type) and issubclass(kind, Enum):
        return next(iter(kind))
    made = {str: lambda: f"{SECRET}{next(secrets)}", datetime: lambda: datetime.fromisoformat("2026-01-01T00:00:00Z")}
    return made.get(kind, lambda: kind(1))()


def examples():
    """Every event, and where one holds a union every member of it."""
    secrets = count()
    for kind in members(Event):
        event = filled(kind, secrets)
        inner = {"runner_status": RunnerStatus, "task": Task}
        held = next((name for name in inner if name in kind.model_fields), None)
        if held is None:
            yield event
        else:
            yield from (event.model_copy(update={held: filled(each, secrets)}) for each in members(inner[held]))


EXAMPLES = list(examples())


@pytest.mark.parametrize("event", EXAMPLES, ids=lambda event: event.type)
def test_nothing_that_somebody_wrote_gets_through(event):
    record = filled(Record, count(1000)).model_copy(update={"event": event, "index": 0})
    state = apply_to_copy(State(), record)
    redaction = Redactor()
    header = SegmentHeader(
        version="1", cluster_id="SecretC", node_id="SecretN", base_index=0, base_term=1, state_hash="", state={}
    )
    assert SECRET.encode() in encode_record(record)
    assert SECRET.encode() not in encode_record(redaction.redact_record(record))
    assert SECRET.encode() not in encode_header(redaction.redact_header(header, state))


def test_the_examples_have_every_event():
    assert {type(each) for each in EXAMPLES} == set(members(Event))


@settings(max_examples=100, deadline=None)
@given(LOGS)
def test_redacting_and_folding_is_folding_and_redacting(records):
    redaction, state, redacted = Redactor(), State(), State()
    for record in records:
        apply(state, record)
        apply(redacted, redaction.redact_record(record))
    assert redaction.redact_state(state).dump() == redacted.dump()


@pytest.mark.long
@settings(max_examples=200, deadline=None)
@given(LOGS)
def test_the_findings_stay_the_same_but_for_the_names(records):
    redaction, fold, redacted = Redactor(), LogFold(check=True), LogFold(check=True)
    for record in records:
        fold.feed(record)
        redacted.feed(redaction.redact_record(record))
    ours = sorted(
        fold.result()["findings"],
        key=lambda each: (each["since_index"], each["kind"], renamed(each["id"], redaction.aliases)),
    )
    theirs = sorted(redacted.result()["findings"], key=lambda each: (each["since_index"], each["kind"], each["id"]))
    assert len(ours) == len(theirs)
    for one, other in zip(ours, theirs, strict=True):
        assert {**one, "id": "", "why": "", "remedy": ""} == {**other, "id": "", "why": "", "remedy": ""}
        for name in ("id", "why", "remedy"):
            words = zip(one[name].split(), other[name].split(), strict=True)
            assert all(there in (here, renamed(here, redaction.aliases)) for here, there in words)


def renamed(text, names):
    return re.sub(r"[A-Za-z0-9_.:-]+", lambda word: names.get(word[0], word[0]), text)


def test_a_runner_stays_with_its_instance_and_a_name_is_the_same_everywhere():
    redaction = Redactor()
    placed = InstanceCreated(instance=an_instance("i-abc", ("a", "b")))
    shown = redaction.redact_record(a_record(placed, 0)).event.instance
    assert [each.runner_id for each in shown.shards] == [f"{shown.instance_id}-0", f"{shown.instance_id}-1"]
    assert [each.node_id for each in shown.shards] == [redaction.aliases["a"], redaction.aliases["b"]]


@pytest.mark.parametrize(
    ("line", "left"),
    [
        ("peer 10.0.0.7:7101: it is tried again", "peer HOST:7101: it is tried again"),
        ("at fe80::1c2b:3 and desk.local:7101", "at HOST and HOST:7101"),
        ("exo-secret-1-q8XrKZP9YPP2KodCZK4lNVvkpZOrm_jFtiTkvXnveKU.", "SECRET."),
        ("token hf_abcdefghijk, Bearer x.y.z", "token SECRET, Bearer SECRET"),
        ("https://ann:word@hub/x in /home/ann/models", "https://hub/x in ~/models"),
        ("2026-01-02T03:04:05Z n-abc lost i-abcdef", "2026-01-02T03:04:05Z n1 lost i-abcdef"),
        ('File "/usr/lib/python3/dist-packages/trio/_core/_run.py", line 12', None),
    ],
)
def test_prose_loses_names_secrets_and_addresses_and_nothing_else(line, left):
    redaction = Redactor()
    redaction.aliases["n-abc"] = "n1"
    assert redaction.redact_text(line) == (left or line)
