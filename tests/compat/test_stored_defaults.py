"""A field that a release left out of its stored data keeps its default, which is what that data means by it.

A sample covers only the types and fields that it happens to use.
"""

import dataclasses
import json
from typing import Annotated, get_args, get_origin, get_type_hints

import pytest
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from exo_cli.engine.core.events import Event
from exo_cli.engine.core.state import State
from exo_cli.engine.store.presets import Preset
from tests.compat.fixtures import DROPPED_FIELD, FORMAT_11_FIELD, V0_7, V0_9, V0_10, read_fixture

STORED_TYPES = {"state": State, "event": Event, "preset": Preset}
UPGRADED_DEFAULTS = ["state.instances.placement omits null", "event[NodeJoined].roster omits null"]


def describe_defaults(annotation, path):
    """Yield the defaults of each model within a type. Paths have stored names only, so classes can be renamed."""
    if get_origin(annotation) is Annotated:
        yield from describe_defaults(get_args(annotation)[0], path)
    elif get_args(annotation):
        for argument in get_args(annotation):
            yield from describe_defaults(argument, path)
    elif dataclasses.is_dataclass(annotation):
        for name, hint in get_type_hints(annotation).items():
            yield from describe_defaults(hint, f"{path}.{name}")
    elif isinstance(annotation, type) and issubclass(annotation, BaseModel):
        if "type" in annotation.model_fields:
            path = f"{path}[{annotation.model_fields['type'].default}]"
        for name, field in annotation.model_fields.items():
            key = field.serialization_alias or name
            if not field.is_required() and not field.default_factory_takes_validated_data:
                default = to_jsonable_python(field.get_default(call_default_factory=True))
                yield f"{path}.{key} omits {json.dumps(default)}"
            yield from describe_defaults(field.annotation, f"{path}.{key}")


@pytest.fixture(scope="module")
def entries():
    return {entry for name, stored in STORED_TYPES.items() for entry in describe_defaults(stored, name)}


def test_stored_types_keep_the_defaults_of_0_10(entries):
    """To change one, write the old default into older data in `core/protocol/upgrade.py`."""
    missing = [entry for entry in read_fixture("surface/defaults.json.zst", V0_10) if entry not in entries]
    assert [entry for entry in missing if not FORMAT_11_FIELD.search(entry)] == []


def test_stored_types_keep_the_defaults_of_0_9(entries):
    missing = [entry for entry in read_fixture("surface/defaults.json.zst", V0_9) if entry not in entries]
    assert [entry for entry in missing if "is_abandoned" not in entry and "limits_logits" not in entry] == []


def test_stored_types_keep_the_defaults_of_0_7(entries):
    released = read_fixture("surface/defaults.json", V0_7)
    omitted = [entry for entry in released if " omits " in entry and entry.startswith(tuple(STORED_TYPES))]
    changed = [entry for entry in omitted if entry not in entries and not DROPPED_FIELD.search(entry)]
    assert changed == UPGRADED_DEFAULTS
