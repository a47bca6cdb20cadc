"""Identifier types, derivation and validation.

IDs are opaque strings. Instance and runner IDs derive from the ID of the command that created them, which makes retries
idempotent.
"""

import base64
import hashlib
import re
from typing import Annotated, NewType

from pydantic import AfterValidator, StringConstraints

_ID_CONSTRAINTS = StringConstraints(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.:-]{0,127}$")

NodeId = NewType("NodeId", str)
InstanceId = NewType("InstanceId", str)
RunnerId = NewType("RunnerId", str)

Identifier = Annotated[str, _ID_CONSTRAINTS]

_MAX_MODEL_NAME_LENGTH = 200
_ID_CANDIDATE_PATTERN = re.compile(r"[\w.:/@-]+")
# Hugging Face naming rules. `..` and `--` are forbidden; `--` encodes the slash and colon in directory names.
_NAME_COMPONENT = r"[A-Za-z0-9_](?:[A-Za-z0-9._-]{0,94}[A-Za-z0-9_])?"
_MODEL_NAME_PATTERN = re.compile(
    rf"(?!.*(?:--|\.\.)){_NAME_COMPONENT}(?:/{_NAME_COMPONENT}(?::{_NAME_COMPONENT})?)?(?:@{_NAME_COMPONENT})?"
)


def derive_id(prefix: str, *parts: str) -> str:
    """Return a deterministic ID: `prefix-` followed by 12 characters (60 bits) of the hash of `parts`."""
    digest = hashlib.sha256("\x1f".join(parts).encode()).digest()
    return f"{prefix}-{base64.b32encode(digest)[:12].decode().lower()}"


def derive_instance_id(command_id: str) -> InstanceId:
    """Return the ID of the instance that a place command creates."""
    return InstanceId(derive_id("i", command_id))


def make_runner_id(instance_id: str, rank: int) -> RunnerId:
    """Return the runner ID for a rank. It is stable across restarts; `attempt` distinguishes incarnations."""
    return RunnerId(f"{instance_id}-{rank}")


def instance_id_from_runner_id(runner_id: str) -> InstanceId:
    """Extract the instance ID from a runner ID, even if the instance no longer exists."""
    return InstanceId(runner_id.rpartition("-")[0])


def extract_ids(text: str) -> set[str]:
    """Return all candidate IDs in `text`. A download name (`node/org/model`) also yields its node and model IDs."""
    words = {word.rstrip(".:") for word in _ID_CANDIDATE_PATTERN.findall(text)}
    ids = set(words)
    for word in words:
        if "/" in word:
            node_id, _, model_id = word.partition("/")
            ids.update((node_id, model_id))
    return ids


def validate_model_name(name: str) -> str | None:
    """Return an error message unless `name` has the form `name` or `org/name[:TAG][@revision]`.

    The CLI, the wire protocol and the log share this check. A valid name cannot cause path traversal.
    """
    if len(name) <= _MAX_MODEL_NAME_LENGTH and _MODEL_NAME_PATTERN.fullmatch(name):
        return None

    # The name is invalid. Choose the most specific message.
    if not name:
        return "model name is empty"
    if len(name) > _MAX_MODEL_NAME_LENGTH:
        return f"model name is too long ({len(name)} characters, maximum {_MAX_MODEL_NAME_LENGTH})"
    parts = re.split(r"[/@]", name)
    if name in {".", ".."} or name.endswith("/"):
        return f"{name!a} is not a model name (for a directory, use ./DIR or an absolute path)"
    if any(part.strip(".") == "" for part in parts) or ".." in name:
        return f"{name!a} is not a model name (a component is empty, is '.' or contains '..')"
    return f"{name!a} is not a model name (expected name or org/name[@revision])"


def _require_model_name(name: str) -> str:
    if error := validate_model_name(name):
        raise ValueError(error)
    return name


ModelName = Annotated[str, AfterValidator(_require_model_name)]
"""A validated model name, for input from users, peers, logs and files."""
