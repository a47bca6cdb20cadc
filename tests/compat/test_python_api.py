"""Every released Python name, member and parameter still exists. An alias or a property counts."""

import inspect
import re
from enum import Enum
from functools import cache
from pkgutil import resolve_name

import pytest

from exo_cli import api
from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.ui.table import Table
from tests.compat.fixtures import RELEASES_WITH_SURFACE, assert_superset, read_fixture

SURFACES = {release.name: read_fixture("surface/python.json", release) for release in RELEASES_WITH_SURFACE}
# Types in public signatures that had no public import path.
UNEXPORTED = {"AsyncClient": AsyncClient, "Table": Table}


@cache
def instance_attributes(cls):
    names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("exo_cli"):
            names.update(inspect.get_annotations(base))
            if hasattr(base.__init__, "__code__") and base.__init__.__code__.co_filename.endswith(".py"):
                names.update(re.findall(r"\bself\.(\w+)", inspect.getsource(base.__init__)))
    return names


def signature_problems(name, function, released):
    """Bind the longest and the shortest calls that the release accepted."""
    signature = inspect.signature(function)
    positional, keywords, required = (released[key].split() for key in ("positional", "keywords", "required"))
    positional_only = [param for param in positional if param not in keywords]
    try:
        bound = signature.bind_partial(*positional).arguments
        signature.bind(*positional_only, **dict.fromkeys(keywords))
        signature.bind(*positional_only, **dict.fromkeys(param for param in required if param in keywords))
    except TypeError as error:
        yield f"{name}: {error}"
    else:
        yield from (f"{name}: {param} changed position" for param in positional if bound.get(param, param) != param)


def api_problems(name, value, released):
    if "positional" in released:
        yield from signature_problems(name, value, released)
    if "value" in released and (value.value if isinstance(value, Enum) else value) != released["value"]:
        yield f"{name} is no longer {released['value']!r}"
    for member, details in released.get("members", {}).items():
        if hasattr(value, member):
            yield from api_problems(f"{name}.{member}", getattr(value, member), details)
        elif not (isinstance(value, type) and member in instance_attributes(value)):
            yield f"{name}.{member} is missing"


@pytest.mark.parametrize(("release", "name"), [(release, name) for release in SURFACES for name in SURFACES[release]])
def test_names_members_and_parameters(release, name):
    problems = list(api_problems(name, UNEXPORTED.get(name) or resolve_name(name), SURFACES[release][name]))
    assert not problems, "\n".join(problems)


def test_star_import():
    assert_superset("api-exports", api.__all__)
