"""Identifier types, derivation and validation.

IDs are opaque strings. Instance and runner IDs derive from the ID of the command that created them, which makes retries
idempotent.
"""

import base64
import hashlib
import re
from typing import Annotated, NewType

from pydantic import AfterValidator, StringConstraints

_ID = StringConstraints(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.:-]{0,127}$")

NodeId = NewType("NodeId", str)
ClusterId = NewType("ClusterId", str)
InstanceId = NewType("InstanceId", str)
RunnerId = NewType("RunnerId", str)

AnId = Annotated[str, _ID]

_MODEL_LENGTH = 200
_WORD = re.compile(r"[\w.:/@-]+")
# Hugging Face naming rules. `..` and `--` are forbidden; `--` encodes the slash in directory names.
_PART = r"[A-Za-z0-9_](?:[A-Za-z0-9._-]{0,94}[A-Za-z0-9_])?"
_MODEL = re.compile(rf"(?!.*(?:--|\.\.))(?:{_PART}/)?{_PART}(?:@{_PART})?")


def derived(prefix: str, *parts: str) -> str:
    """Return a deterministic ID: `prefix-` followed by 12 characters (60 bits) of the hash of `parts`."""
    digest = hashlib.sha256("\x1f".join(parts).encode()).digest()
    return f"{prefix}-{base64.b32encode(digest)[:12].decode().lower()}"


def instance_id_for(command_id: str) -> InstanceId:
    """Return the ID of the instance that a place command creates."""
    return InstanceId(derived("i", command_id))


def runner_id_for(instance_id: str, rank: int) -> RunnerId:
    """Return the runner ID for a rank. It is stable across restarts; `attempt` distinguishes incarnations."""
    return RunnerId(f"{instance_id}-{rank}")


def instance_id_in(runner_id: str) -> InstanceId:
    """Extract the instance ID from a runner ID, even if the instance no longer exists."""
    return InstanceId(runner_id.rpartition("-")[0])


def ids_in(text: str) -> set[str]:
    """Return all candidate IDs in `text`. A download name (`node/org/model`) also yields its node and model IDs."""
    words = {word.rstrip(".:") for word in _WORD.findall(text)}
    parts = (word.partition("/") for word in words if "/" in word)
    return words.union(*((node_id, model_id) for node_id, _, model_id in parts))


def model_name_fault(name: str) -> str | None:
    """Return an error message unless `name` has the form `name`, `org/name` or `org/name@revision`.

    The CLI, the wire protocol and the log share this check. A valid name cannot cause path traversal.
    """
    if len(name) <= _MODEL_LENGTH and _MODEL.fullmatch(name):
        return None
    if not name:
        return "model name is empty"
    if len(name) > _MODEL_LENGTH:
        return f"model name is too long ({len(name)} characters, maximum {_MODEL_LENGTH})"
    parts = re.split(r"[/@]", name)
    if name in {".", ".."} or name.endswith("/"):
        return f"{name!a} is not a model name (for a directory, use ./DIR or an absolute path)"
    if any(part.strip(".") == "" for part in parts) or ".." in name:
        return f"{name!a} is not a model name (a component is empty, is '.' or contains '..')"
    return f"{name!a} is not a model name (expected name or org/name[@revision])"


def _judged(name: str) -> str:
    if error := model_name_fault(name):
        raise ValueError(error)
    return name


AModelName = Annotated[str, AfterValidator(_judged)]
"""A validated model name, for input from users, peers, logs and files."""
