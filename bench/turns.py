"""The longest wait on a server that has room for one real model, while guests keep asking for two."""

import shutil
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime
from pathlib import Path

import httpx

from bench.measure import Measurement
from tests.e2e.cluster import Home
from tests.e2e.http_server import start_server
from tests.models.model_cache import ModelCache

DOCUMENTED_SECONDS = 35
"""The bound in docs/guides/serving.md, which excludes loading and accepted requests."""


def time_request(client: httpx.Client, model: str) -> float:
    response = client.post("/v1/completions", json={"model": model, "prompt": "One, two,", "max_tokens": 8})
    assert response.is_success, response.text
    return response.elapsed.total_seconds()


def measure_load_seconds(home: Home) -> list[float]:
    """Return the time from each instance's creation until it was first ready."""
    seconds, created_at = [], None
    for record in home.records():
        at, event = datetime.fromisoformat(record["at"]), record["event"]
        if event["type"] == "InstanceCreated":
            created_at = at
        elif created_at and event.get("runner_status", {}).get("type") == "RunnerReady":
            seconds.append((at - created_at).total_seconds())
            created_at = None
    return seconds


def place_two_models(home: Home, folder: Path, engine: str) -> None:
    """Start a node on which the model `one` has evicted `two`."""
    cache = ModelCache()
    files = [shutil.copyfile(cache.gguf("135m", "Q4_K_M"), folder / f"{name}.gguf") for name in ("two", "one")]
    options = ("--engine", engine, "--context", 1024, "--kv-bits", 8, "--cpu-threads", 1)
    home.start("--llama-server", cache.program("llama-server"))
    [shard] = home.exo("place", files[0], *options, "--dry-run", "-o", "json").ok().item["shards"]
    home.exo("node", "restart", "--max-memory", f"{1.4 * shard['memory_bytes'] / 1e6:.0f}MB").ok()
    for file in files:
        home.exo("place", file, *options, "--evict", seconds=600).ok()
    assert len(home.runners()) == 1


def measure_waits(home: Home, folder: Path, engine: str) -> Iterator[Measurement]:
    def ask_steadily(model: str) -> list[float]:
        """Ask until the first model is back, and return each request's time."""
        seconds = list[float]()
        while not seconds or home.record_counts()["InstanceCreated"] < 4:
            seconds.append(time_request(client, model))
            assert sum(seconds) < 600
        return seconds

    keys = folder / "keys"
    keys.touch(0o600)
    keys.write_text("owner\nguest:visitor\n")
    url = start_server(home, "--auto-place", "--api-key-file", keys)
    with (
        httpx.Client(base_url=url, timeout=600, trust_env=False, headers={"x-api-key": "visitor"}) as client,
        ThreadPoolExecutor(4) as pool,
    ):
        time_request(client, "one")
        seconds = [each for result in pool.map(ask_steadily, ["one", "one", "two", "two"]) for each in result]
    assert sum(bool(event["instance_ids"]) for event in home.events("InstancesYielding")) >= 2
    run_seconds = max(event.get("seconds") or 0 for event in home.events("TaskStatusUpdated"))
    bound = DOCUMENTED_SECONDS + 2 * max(measure_load_seconds(home)[2:]) + 3 * run_seconds
    yield Measurement(f"{engine}: slowest of {len(seconds)} requests", max(seconds), round(bound, 1), False, unit="s")
    yield Measurement("  loads", home.record_counts()["InstanceCreated"], 5, False, unit="")


def run() -> Iterator[Measurement]:
    for engine in ("mlx", "llamacpp"):
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            with closing(Home(folder / "home", folder / "scratch")) as home:
                place_two_models(home, folder, engine)
                yield from measure_waits(home, folder, engine)
