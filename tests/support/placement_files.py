"""Random placement files, and a check of a cluster against one that shares no code with `exo diff`."""

import json
import tomllib
from collections import Counter

_KEEP_ALIVE_SECONDS = {"1h": 3600, "forever": None}


def edit_models(rng, models, hosts):
    """Change, add or remove a few of the tables and keys in `models`."""
    choices = {
        "replicas": [1, 2, 2, 3],
        "context": [128, 256, 512],
        "keep-alive": [*_KEEP_ALIVE_SECONDS],
        "pin": [True, False],
        "nodes": [rng.sample(hosts, 1), rng.sample(hosts, 2), hosts],
    }
    if len(models) > 1 and rng.random() < 0.3:
        del models[rng.choice([*models])]
    table = models.setdefault(rng.choice(["org/a", "org/a", "org/b"]), {"replicas": 2})
    for key in rng.sample([*choices], 2):
        table[key] = rng.choice(choices[key])


def format_models(models):
    lines = []
    for name, table in models.items():
        lines += [f'[models."{name}"]', *(f"{key} = {json.dumps(value)}" for key, value in table.items())]
    return "\n".join(lines)


def list_differences(table, items):
    """Return how a model's listed instances differ from its table, or from None for a model that must be absent."""
    table = table or {"replicas": 0}
    differences = [f"{len(items)} replicas"] if len(items) != table["replicas"] else []
    for item in items:
        keep_alive = next(
            (key for key, seconds in _KEEP_ALIVE_SECONDS.items() if seconds == item["keep_alive_seconds"])
        )
        values = {"context": item["context_tokens"], "pin": item.get("pin", False), "keep-alive": keep_alive}
        values["digest"] = item.get("digest")
        differences += [f"{key} {value}" for key, value in values.items() if table.get(key, value) != value]
        if not {*item["node_names"]} <= {*table.get("nodes", item["node_names"])}:
            differences.append(f"nodes {item['node_names']}")
    return differences


def check_cluster_equals(models, items, hosts_by_id):
    """Check the listed instances against each stated value, and that replicas are spread evenly."""
    assert Counter(item["model"] for item in items) == {name: table["replicas"] for name, table in models.items()}
    for name, table in models.items():
        n_replicas_by_host = dict.fromkeys(table.get("nodes", hosts_by_id.values()), 0)
        for item in (item for item in items if item["model"] == name):
            assert item["status"] == "ready"
            assert table.get("context") in {None, item["context_tokens"]}
            assert table.get("pin") in {None, item.get("pin", False)}
            if "keep-alive" in table:
                assert item["keep_alive_seconds"] == _KEEP_ALIVE_SECONDS[table["keep-alive"]]
            [node_id] = item["nodes"]
            n_replicas_by_host[hosts_by_id[node_id]] += 1
        assert max(n_replicas_by_host.values()) - min(n_replicas_by_host.values()) <= 1, n_replicas_by_host


def read_tables(text):
    """Return each model's tables in an export, without what depends on the cluster's state."""
    models = tomllib.loads(text)["models"]
    tables = {model: value if isinstance(value, list) else [value] for model, value in models.items()}
    for table in (table for each in tables.values() for table in each):
        table.pop("unloaded", None)
        table.pop("engine", None)
    return tables
