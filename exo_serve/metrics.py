"""Prometheus metrics. Labels come from the route table, never from a request, which bounds their cardinality."""

from collections.abc import Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from exo_serve.generation import End, Generation, Item

METRICS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_SECONDS = (0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300)
_RATES = (1, 2, 5, 10, 20, 50, 100, 200, 500)
# (key in the node's status, metric name, help text)
_OF_NODE = (
    ("index", "exo_log_events", "Events in the cluster log"),
    ("log_bytes", "exo_log_bytes", "Size of the event log on the connected node"),
    ("term", "exo_term", "Current election term"),
    ("nodes", "exo_nodes", "Nodes in the cluster"),
    ("instances", "exo_instances", "Placed models"),
    ("open_streams", "exo_open_streams", "Open response streams on the connected node, from all clients"),
)


class Metrics:
    """The metrics of one server. No method blocks."""

    def __init__(self) -> None:
        """Register the metrics in a private registry."""
        self._registry = registry = CollectorRegistry()
        self._requests = Counter("exo_requests", "HTTP requests", ["path", "status"], registry=registry)
        self._tokens = Counter("exo_tokens", "Prompt and generated tokens", ["kind"], registry=registry)
        self._first = Histogram("exo_first_token_seconds", "Time to first token", buckets=_SECONDS, registry=registry)
        self._rate = Histogram("exo_tokens_per_second", "Decode rate per completion", buckets=_RATES, registry=registry)
        self._running = Gauge("exo_running_requests", "Requests in progress", registry=registry)
        self._waiting = Gauge(
            "exo_waiting_requests", "Running requests waiting for their first token", registry=registry
        )
        self._is_up = Gauge("exo_node_up", "Whether the node is reachable", registry=registry)
        self._node = {key: Gauge(name, description, registry=registry) for key, name, description in _OF_NODE}

    def answered(self, path: str, status: int) -> None:
        """Count a finished HTTP request. `path` is the route template."""
        self._requests.labels(path, str(status)).inc()

    def generated(self, ends: Sequence[End]) -> None:
        """Record token counts, time to first token and decode rate for finished choices."""
        for usage in (result.item["usage"] for result in ends):
            self._tokens.labels("prompt").inc(usage["prompt_tokens"])
            self._tokens.labels("generated").inc(usage["tokens"])
            first_token_seconds = usage["first_token_seconds"]
            if first_token_seconds is not None:
                self._first.observe(first_token_seconds)
                if usage["tokens"] > 1 and usage["seconds"] > first_token_seconds:
                    self._rate.observe((usage["tokens"] - 1) / (usage["seconds"] - first_token_seconds))

    def text(self, running: Sequence[Generation], status: Item | None) -> bytes:
        """Render all metrics in Prometheus text format. `status` is the cluster status, or None if the node is down."""
        self._running.set(len(running))
        self._waiting.set(sum(not generation.has_begun for generation in running))
        self._is_up.set(status is not None)
        for key, gauge in self._node.items():
            gauge.set((status or {}).get(key, float("nan")))
        return generate_latest(self._registry)
