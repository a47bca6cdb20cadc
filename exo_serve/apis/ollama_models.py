"""The Ollama API for managing models: listings, details, download progress and `keep_alive`."""

import hashlib
import json
import math
import re
from typing import Any, cast

from exo_cli.api import ExoError, JsonObject, rpc
from exo_serve.generation import ChoiceDelta, ChoiceResult
from exo_serve.streaming import StreamSerializer, format_error_message, now_rfc3339
from exo_serve.validation import RequestModel, drop_none, field_error

_SECONDS_PER_UNIT = {"ns": 1e-9, "us": 1e-6, "\u00b5s": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
_NUMBER = r"[0-9]{1,20}(?:\.[0-9]*)?|\.[0-9]+"
_DURATION_PART = f"({_NUMBER})({'|'.join(_SECONDS_PER_UNIT)})"
_FOREVER_SECONDS = 10 * 365 * 86400
_NEVER_EXPIRES = "2318-01-01T00:00:00Z"
"""Far enough in the future that clients display it as "forever"."""


class ShowRequest(RequestModel):
    """Request body of `/api/show`, `/api/pull` and `/api/delete`. Older clients send `name` instead of `model`."""

    model: str = ""
    name: str = ""
    stream: bool | None = None
    # Accepted but ignored.
    insecure: bool | None = None
    username: str | None = None
    password: str | None = None
    verbose: bool | None = None
    system: str | None = None
    template: str | None = None
    options: dict[str, Any] | None = None

    @property
    def requested_model(self) -> str:
        """The model name without its `:latest` tag."""
        return (self.model or self.name).removesuffix(":latest")


def format_tag(name: str, info: rpc.ModelInfo) -> JsonObject:
    """Describe a model for `GET /api/tags`. `info` is the node's `model_info`, or empty if unavailable."""
    digest = hashlib.sha256(name.encode()).hexdigest()  # clients display a prefix of the digest
    return {
        "name": name,
        "model": name,
        "modified_at": now_rfc3339(),
        "size": info.get("storage_bytes", 0),
        "digest": digest,
        **drop_none(capabilities=info.get("capabilities")),
        "details": _format_details(info),
    }


def format_running_model(name: str, instance: rpc.Instance, info: rpc.ModelInfo) -> JsonObject:
    """Describe a ready model for `GET /api/ps`."""
    return format_tag(name, info) | {
        "size": info.get("reserved_bytes") or info.get("storage_bytes", 0),
        "size_vram": info.get("gpu_bytes", 0),
        "context_length": instance["context_tokens"],
        "expires_at": info.get("expires_at") or _NEVER_EXPIRES,
    }


def format_model_details(instance: rpc.Instance | None, info: rpc.ModelInfo) -> JsonObject:
    """Describe a placed or stored model for `POST /api/show`. Clients read `<architecture>.context_length`."""
    family = info.get("family", "exo")
    context_tokens = instance["context_tokens"] if instance else info.get("context_length")
    model_info = {"general.architecture": family, **drop_none(**{f"{family}.context_length": context_tokens})}
    if info:
        model_info["general.parameter_count"] = info["parameters"]
    return {
        "modified_at": now_rfc3339(),
        "details": _format_details(info),
        "model_info": model_info,
        **drop_none(template=info.get("template"), license=info.get("license")),
        "capabilities": info.get("capabilities", ["completion", "tools"]),
    }


def _format_details(info: rpc.ModelInfo) -> JsonObject:
    if not info:
        return {}
    n_parameters = info["parameters"]
    bits = info["bits"] or 16  # An unquantized model is reported as F16.
    return {
        "format": info.get("format", ""),
        "family": info["family"],
        "families": [info["family"]],
        "parameter_size": f"{n_parameters / 1e9:.1f}B" if n_parameters >= 1e9 else f"{n_parameters / 1e6:.0f}M",
        "quantization_level": f"Q{bits}" if bits < 16 else f"F{bits}",
    }


def parse_keep_alive(value: float | str | None) -> int | None:
    """Convert a number of seconds or a Go duration such as `1h30m` to whole seconds. Raises UsageError.

    Return None if the value is absent, and -1 (forever) if it is negative or at least ten years.
    """
    if value is None or value == "":
        return None
    if not isinstance(value, str):
        seconds = value
    elif re.fullmatch(f"[+-]?(?:{_NUMBER})", value):
        seconds = float(value)
    elif re.fullmatch(f"[+-]?(?:{_DURATION_PART})+", value):
        parts = re.findall(_DURATION_PART, value)
        seconds = sum(float(number) * _SECONDS_PER_UNIT[unit] for number, unit in parts)
        if value.startswith("-"):
            seconds = -seconds
    else:
        raise field_error("keep_alive", "should be a number of seconds or a duration such as 10m")
    return math.ceil(seconds) if 0 <= seconds < _FOREVER_SECONDS else -1


class PullSerializer(StreamSerializer):
    """Serializes a download's progress in Ollama's format, presenting the whole model as one layer (blob)."""

    content_type = "application/x-ndjson"

    def __init__(self, name: str) -> None:
        self._digest = hashlib.sha256(name.encode()).hexdigest()
        self._last_line: JsonObject = {"status": "pulling manifest"}

    def serialize_start(self) -> bytes:
        return self.serialize_keep_alive()

    def serialize_keep_alive(self) -> bytes:
        """Repeat the last line."""
        return _encode_line(self._last_line)

    def serialize_delta(self, piece: ChoiceDelta) -> bytes:
        """Encode the download's byte counts, or repeat the last line for an event that has none."""
        event = cast("rpc.ProgressEvent", piece.event)
        if "total" in event:
            layer = {"status": f"pulling {self._digest[:12]}", "digest": f"sha256:{self._digest}"}
            self._last_line = layer | {"total": event["total"], "completed": event["completed"]}
        return _encode_line(self._last_line)

    def serialize_result(self, end: ChoiceResult) -> bytes:
        """Report the layer as complete, if any progress was reported."""
        if "total" not in self._last_line:
            return b""
        return _encode_line(self._last_line | {"completed": self._last_line["total"]})

    def serialize_done(self) -> bytes:
        return _encode_line({"status": "success"})

    def serialize_error(self, error: ExoError) -> bytes:
        return _encode_line({"error": format_error_message(error)})


def _encode_line(document: JsonObject) -> bytes:
    return json.dumps(document).encode() + b"\n"
