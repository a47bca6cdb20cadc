"""Keep an index up to date, and find the passages that match a query."""

from itertools import batched
from pathlib import Path
from typing import NamedTuple

from exo_cli.api import DEFAULT_EMBEDDING_MODEL, Client, Hint, Host, NotFoundError, quote
from exo_search.index import Changes, Index, open_index
from exo_search.models import Model
from exo_search.passages import Passage, read_folder

MAX_MATCHES = 32
"""How many of the nearest passages the reranker reads."""
_MAX_SCORE_GAP = 10.0
"""Scores are logits, so this is a factor of 22,000 in the odds of being relevant."""
_PASSAGES_PER_COMMIT = 128


class Match(NamedTuple):
    """A passage with the reranker's logit."""

    passage: Passage
    score: float


def update_index(host: Host, client: Client, folder: Path, embedding_model: str | None) -> Changes:
    """Bring the folder's index up to date. It keeps its embedding model unless another is named."""
    with open_index(host, folder) as index:
        changes = _read_files(host, index, folder)
        _embed_passages(host, client, index, embedding_model)
    return changes


def find_matches(host: Host, client: Client, folder: Path, query: str, reranker: str) -> list[Match]:
    """Update the folder's index, and return the passages that are nearest to `query`, the most relevant first."""
    with open_index(host, folder) as index:
        _read_files(host, index, folder)
        embedder = _embed_passages(host, client, index, name=None)
        (vector,) = embedder.embed([query])
        passages = index.find_nearest(vector, MAX_MATCHES)
    scores = Model(host, client, reranker, "rerank").rerank(query, [passage.titled_text for passage in passages])
    return sorted(map(Match, passages, scores), key=lambda match: match.score, reverse=True)


def drop_irrelevant(matches: list[Match]) -> list[Match]:
    """Return the matches without those that score far below the best, which would only mislead a model."""
    best_score = max(match.score for match in matches)
    return [match for match in matches if best_score - match.score <= _MAX_SCORE_GAP]


def _read_files(host: Host, index: Index, folder: Path) -> Changes:
    """Store the folder's current text. Raises NotFoundError, after emptying the index, if it has none."""
    changes = index.replace_files(read_folder(folder, host.console))
    if changes.added + changes.changed + changes.unchanged == 0:
        raise NotFoundError(f"{folder} has no text files to search", Hint(f"ls -AR {quote(folder)}"))
    return changes


def _embed_passages(host: Host, client: Client, index: Index, name: str | None) -> Model:
    """Load the embedding model, give a vector to each passage that lacks one, and return the model."""
    embedder = Model(host, client, name or index.read_model() or DEFAULT_EMBEDDING_MODEL, "embedding")
    index.set_model(embedder.name, embedder.identify_weights())
    pending = index.list_unembedded()
    n_done = 0
    for passage_ids in batched(pending, _PASSAGES_PER_COMMIT, strict=False):
        host.console.progress(f"embedded {n_done} of {len(pending)} passages", completed=n_done, total=len(pending))
        texts = [index.read_passage(passage_id).titled_text for passage_id in passage_ids]
        index.store_vectors(passage_ids, embedder.embed(texts))
        n_done += len(passage_ids)
    host.console.end_progress()
    return embedder
