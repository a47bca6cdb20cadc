"""A function that `exo_cli.api.views` had in 0.2.0."""

from collections.abc import Mapping
from typing import Any


def label_model_fields(item: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a model item with its old JSON keys and status renamed to the model table's terms."""
    labels_by_old_key = {"keeper": "source", "here_bytes": "on_disk_bytes", "right": "verified"}
    labeled = {}
    for key, value in item.items():
        is_complete_status = key == "status" and value == "whole"
        labeled[labels_by_old_key.get(key, key)] = "complete" if is_complete_status else value
    return labeled
