"""The event log within a node's recording (`--record`), whichever release made it."""

import json
from collections.abc import Iterable, Iterator

from pydantic_core import from_json

from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.log_format import append_crc


def extract_log(recording: Iterable[bytes]) -> Iterator[bytes]:
    """Yield log lines for a recording's initial state, the records that its node committed, and the snapshots it took.

    Raises:
        ValueError, LookupError, TypeError, AttributeError: the recording is malformed.
    """
    lines = iter(recording)
    header = json.loads(next(lines))
    state = header["state"]
    log_format = header["facts"].get("protocol", 1)
    identity = {"version": header["version"], "cluster_id": state["cluster_id"], "node_id": header["node_id"]}
    snapshot = {"base_index": state["index"], "base_term": state["term"], "state_hash": "", "state": state}
    yield _encode({"kind": "exo-log", "format": log_format} | identity | snapshot)

    unstable: list[JsonObject] = []
    for number, line in enumerate(lines, start=2):
        if not line.endswith(b"\n"):  # The node was killed while it wrote its last step.
            return
        if line.isspace():
            continue
        try:
            step = from_json(line)
            step_input, effects = step["input"], step["effects"]
        except ValueError, LookupError, TypeError:
            raise ValueError(f"line {number} is not a step") from None
        if step_input["type"] == "Appended":
            for record in unstable:
                if record["index"] <= step_input["upto"]:
                    yield _encode({key: record[key] for key in ("index", "term", "at")} | record)
            unstable = [record for record in unstable if record["index"] > step_input["upto"]]
        if step_input["type"] == "AppendFailed" or "restart" in effects:
            unstable = []
        if "restart" in effects:
            yield _encode({"kind": "exo-log"} | effects["restart"])
        unstable += effects.get("append", ())


def _encode(fields: JsonObject) -> bytes:
    """Encode a log line. Readers find its kind and its time by its first keys."""
    return append_crc(json.dumps(fields, separators=(",", ":")).encode())
