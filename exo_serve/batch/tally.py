"""Count what a job reports at its end, without keeping any result."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from exo_cli.api import JsonObject
from exo_serve.batch.index import RECORD_ID
from exo_serve.batch.requests import RowRequest


class Cut(NamedTuple):
    """What cut an answer off: a context of `context_tokens`, or with None, the token limit."""

    model: str
    context_tokens: int | None
    is_adopted: bool


class Tally:
    """The number of results, of each label, and of the answers that were cut off."""

    def __init__(self, labels: Iterable[str]) -> None:
        self.n_rows = 0
        self.labels = dict.fromkeys(labels, 0)
        self.cuts = Counter[Cut]()

    def add(self, request: RowRequest, result: JsonObject) -> None:
        self.n_rows += 1
        output = result.get("output")
        if isinstance(output, str) and output in self.labels:
            self.labels[output] += 1
        parts = RECORD_ID.fullmatch(result["id"])
        assert parts is not None, "the journal checks the IDs that it reads"
        if parts["ending"] == "cut" or result.get("finish_reason") == "length":
            context_tokens = int(parts["context"]) if parts["context"] else None
            self.cuts[Cut(request.body["model"], context_tokens, "via" in parts["sources"])] += 1
