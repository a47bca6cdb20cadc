"""The defaults of stored types, and which of them are written, stay as they were released.

State hashes and recordings depend on both, but a sample covers only the types and fields that it happens to use.
"""

import dataclasses
import json
from typing import Annotated, get_args, get_origin, get_type_hints

from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from exo_cli.engine.core.events import Event
from exo_cli.engine.core.protocol.commands import Command
from exo_cli.engine.core.state import State
from exo_cli.engine.store.presets import Preset
from tests.compat.fixtures import assert_superset

STORED_TYPES = {"state": State, "event": Event, "command": Command, "preset": Preset}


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
        written = annotation.model_construct().model_dump(mode="json", warnings=False)
        if "type" in written:
            path = f"{path}[{written['type']}]"
        yield f"{path} writes {json.dumps(written)}"
        for name, field in annotation.model_fields.items():
            key = field.serialization_alias or name
            if not field.is_required() and key not in written:
                default = to_jsonable_python(field.get_default(call_default_factory=True))
                yield f"{path}.{key} omits {json.dumps(default)}"
            yield from describe_defaults(field.annotation, f"{path}.{key}")


def test_stored_types_keep_their_defaults():
    """If this fails for a new field, declare it with `omitted_if_unset`."""
    entries = [entry for name, stored in STORED_TYPES.items() for entry in describe_defaults(stored, name)]
    assert_superset("defaults", entries)
