"""Prometheus metrics. Labels come from routes and runners, never from a request, which bounds their cardinality."""

from collections.abc import Mapping, Sequence
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest

from exo_cli.api import rpc
from exo_serve.generation import ChoiceResult, Generation

METRICS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_LATENCY_BUCKETS = (0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300)
_TOKEN_RATE_BUCKETS = (1, 2, 5, 10, 20, 50, 100, 200, 500)
_MISS_CAUSES = (
    "tools_changed",
    "message_changed",
    "options_changed",
    "history_rewritten",
    "evicted",
    "no_checkpoint",
    "reloaded",
    "other_replica",
)
_CALL_ISSUES = (
    "repaired",
    "unknown_tool",
    "malformed",
    "truncated",
    "unconstrained",
    "fenced",
    "stray_marker",
    "unfinished_reasoning",
)
# (key in the node's status, metric name, help text)
_NODE_GAUGES = (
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
        self._registry = registry = CollectorRegistry()
        self._requests = Counter("exo_requests", "HTTP requests", ["path", "status"], registry=registry)
        self._tokens = Counter("exo_tokens", "Prompt and generated tokens", ["kind"], registry=registry)
        self._cached_tokens = Counter("exo_cached_tokens", "Prompt tokens from the prefix cache", registry=registry)
        self._misses = Counter(
            "exo_prefix_cache_misses", "Requests that prefilled their history again", ["cause"], registry=registry
        )
        self._lost_tokens = Counter(
            "exo_prefix_cache_lost_tokens", "Prompt tokens that were prefilled again", ["cause"], registry=registry
        )
        for cause in _MISS_CAUSES:  # Create each series now, so that it is exported as 0.
            self._misses.labels(cause)
            self._lost_tokens.labels(cause)
        self._call_issues = Counter(
            "exo_tool_call_issues",
            "Faults in the tool calls and reasoning markers of responses",
            ["issue"],
            registry=registry,
        )
        for issue in _CALL_ISSUES:
            self._call_issues.labels(issue)
        self._cache_bytes = Gauge(
            "exo_kv_cache_bytes", "KV caches of a runner when it was last idle", ["model", "runner"], registry=registry
        )
        self._hit_ratio = Gauge(
            "exo_prefix_cache_hit_ratio",
            "Share of prompt tokens from the prefix cache since the runner started, for all clients",
            ["model", "runner"],
            registry=registry,
        )
        self._first_token_seconds = Histogram(
            "exo_first_token_seconds", "Time to first token", buckets=_LATENCY_BUCKETS, registry=registry
        )
        self._token_rate = Histogram(
            "exo_tokens_per_second", "Decode rate per completion", buckets=_TOKEN_RATE_BUCKETS, registry=registry
        )
        self._running = Gauge("exo_running_requests", "Requests in progress", registry=registry)
        self._waiting = Gauge(
            "exo_waiting_requests", "Running requests waiting for their first token", registry=registry
        )
        self._is_up = Gauge("exo_node_up", "Whether the node is reachable", registry=registry)
        self._node_gauges = {
            key: Gauge(name, description, registry=registry) for key, name, description in _NODE_GAUGES
        }

    def record_request(self, path: str, status: int) -> None:
        """Count a finished HTTP request. `path` is the route template."""
        self._requests.labels(path, str(status)).inc()

    def record_usage(self, results: Sequence[ChoiceResult]) -> None:
        for result in results:
            if miss := result.item.get("cache_miss"):
                self._misses.labels(miss["cause"]).inc()
                self._lost_tokens.labels(miss["cause"]).inc(miss["lost_tokens"])
        for result in results:
            usage = result.item["usage"]
            self._tokens.labels("prompt").inc(usage["prompt_tokens"])
            self._tokens.labels("generated").inc(usage["tokens"])
            self._cached_tokens.inc(usage.get("cached_tokens", 0))
            for issue, count in usage.get("call_issues", {}).items():
                self._call_issues.labels(issue).inc(count)
            first_token_seconds = usage["first_token_seconds"]
            if first_token_seconds is None:
                continue
            self._first_token_seconds.observe(first_token_seconds)
            decode_tokens = usage["tokens"] - 1  # The first token comes from the prefill.
            if decode_tokens > 0 and usage["seconds"] > first_token_seconds:
                self._token_rate.observe(decode_tokens / (usage["seconds"] - first_token_seconds))

    def record_runners(self, runners: Sequence[rpc.Runner]) -> None:
        """Reset the KV cache size and prefix cache hit ratio gauges to what the current runners report."""
        self._cache_bytes.clear()
        self._hit_ratio.clear()
        for runner in runners:
            if memory := runner.get("memory"):
                labels = runner["model"] or "", runner["runner_id"]
                self._cache_bytes.labels(*labels).set(memory["cache_bytes"])
                if memory["prompt_tokens"]:
                    self._hit_ratio.labels(*labels).set(memory["cached_tokens"] / memory["prompt_tokens"])

    def render(self, running: Sequence[Generation], status: rpc.Status | None) -> bytes:
        """Render all metrics in Prometheus text format. `status` is the cluster status, or None if the node is down."""
        self._running.set(len(running))
        self._waiting.set(sum(not generation.has_output for generation in running))
        self._is_up.set(status is not None)
        values: Mapping[str, Any] = status or {}
        for key, gauge in self._node_gauges.items():
            gauge.set(values.get(key, float("nan")))
        return generate_latest(self._registry)
