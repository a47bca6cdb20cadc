"""Metrics: what a server did, counted for Prometheus. Labels come from the table of routes, never from a request."""

from collections.abc import Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from exo_serve.generation import End, Generation, Item

METRICS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_SECONDS = (0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300)
_RATES = (1, 2, 5, 10, 20, 50, 100, 200, 500)
# What the node tells of the cluster: its name there, ours, and what it is.
_OF_NODE = (
    ("index", "exo_log_events", "Events in the log of the cluster"),
    ("log_bytes", "exo_log_bytes", "What the log takes on the disk of the node that is asked"),
    ("term", "exo_term", "The reign of the master; each election begins one"),
    ("nodes", "exo_nodes", "Nodes of the cluster"),
    ("instances", "exo_instances", "Placed models"),
    ("open_streams", "exo_open_streams", "Answers under way on the node that is asked, whoever asked for them"),
)


class Metrics:
    """The counts of one server. Nothing here waits."""

    def __init__(self) -> None:
        """Nothing was asked."""
        self._registry = here = CollectorRegistry()
        self._requests = Counter("exo_requests", "HTTP requests", ["path", "status"], registry=here)
        self._tokens = Counter("exo_tokens", "Tokens, read in prompts or generated", ["kind"], registry=here)
        self._first = Histogram("exo_first_token_seconds", "Until the first token", buckets=_SECONDS, registry=here)
        self._rate = Histogram("exo_tokens_per_second", "Of one answer", buckets=_RATES, registry=here)
        self._running = Gauge("exo_running_requests", "Requests that are not answered yet", registry=here)
        self._waiting = Gauge("exo_waiting_requests", "Those of them that wait for a first token", registry=here)
        self._is_up = Gauge("exo_node_up", "Whether the node answers", registry=here)
        self._node = {key: Gauge(name, what, registry=here) for key, name, what in _OF_NODE}

    def answered(self, path: str, status: int) -> None:
        """A request has its answer; `path` as the table has it."""
        self._requests.labels(path, str(status)).inc()

    def generated(self, ends: Sequence[End]) -> None:
        """Answers are whole."""
        for usage in (end.item["usage"] for end in ends):
            self._tokens.labels("prompt").inc(usage["prompt_tokens"])
            self._tokens.labels("generated").inc(usage["tokens"])
            first = usage["first_token_seconds"]
            if first is not None:
                self._first.observe(first)
                if usage["tokens"] > 1 and usage["seconds"] > first:
                    self._rate.observe((usage["tokens"] - 1) / (usage["seconds"] - first))

    def text(self, running: Sequence[Generation], status: Item | None) -> bytes:
        """All of it, as Prometheus reads it; `status` is what the node says of the cluster, None when it does not."""
        self._running.set(len(running))
        self._waiting.set(sum(not each.has_begun for each in running))
        self._is_up.set(status is not None)
        for key, gauge in self._node.items():
            gauge.set((status or {}).get(key, float("nan")))
        return generate_latest(self._registry)
