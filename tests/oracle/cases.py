"""The stored cases, and the inputs that both libraries derive from them. Imports neither torch nor MLX.

A case is a config, the names and shapes of the tensors that transformers saved for it, and transformers' logits.
Each file holds one architecture's `base` case and, as differences from it, variants that change one setting.
"""

import gzip
import json
import zlib
from functools import cache
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

DATA = Path(__file__).parents[1] / "data" / "oracle"
BY_RULE = "by_rule/"
TOKENS = [8 + (7 * index * index + 3 * index) % 53 for index in range(24)]
CHUNK_ENDS = (11, 21, 22, 23, 24)
"""Two prefill chunks, then three decode steps. The logits of each one's last position are stored."""
N_LOGITS = 12
TOLERANCE = 1e-4
"""The largest difference in a logit, relative to the largest logit."""


def create_tensor(name, shape):
    """Return values that depend only on the name and shape. RandomState's stream is stable across NumPy versions."""
    if isinstance(shape, dict):  # Integers, such as the constants of a hash, are stored as they are.
        return np.array(shape["values"], np.int64)
    noise = np.random.RandomState(zlib.crc32(name.encode())).uniform(-1.7, 1.7, shape)
    if len(shape) > 1:
        return (noise / shape[-1] ** 0.5).astype(np.float32)
    return np.asarray(0.2 * noise + name.endswith(("weight", "scale", "scalar")), np.float32)


def write_checkpoint(folder, config, tensors):
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    weights = {name: create_tensor(name, shape) for name, shape in tensors.items()}
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
    return folder


def relative_error(logits, expected):
    return float(np.abs(np.subtract(logits, expected)).max() / np.abs(expected).max())


def diff(old, new):
    """Return the changes that `patch` applies."""
    return {
        "set": {key: value for key, value in new.items() if key not in old or old[key] != value},
        "unset": sorted(old.keys() - new.keys()),
    }


def patch(old, changes):
    return {key: value for key, value in old.items() if key not in changes["unset"]} | changes["set"]


def list_architectures():
    return sorted(file.name.removesuffix(".json.gz") for file in DATA.glob("*.json.gz"))


def list_types_by_rule():
    """Return the names of the cases for text halves of multimodal types, and for types that run on mlx-vlm."""
    return sorted(f"{BY_RULE}{file.name.removesuffix('.json.gz')}" for file in (DATA / BY_RULE).glob("*.json.gz"))


def save_cases(model_type, cases):
    base = cases["base"]
    stored = {
        name: case if case is base else case | {key: diff(base[key], case[key]) for key in ("config", "tensors")}
        for name, case in cases.items()
    }
    (DATA / f"{model_type}.json.gz").write_bytes(gzip.compress(json.dumps(stored).encode(), mtime=0))


@cache
def load_cases(model_type):
    stored = json.loads(gzip.decompress((DATA / f"{model_type}.json.gz").read_bytes()))
    base = stored["base"]
    return {
        name: case if case is base else case | {key: patch(base[key], case[key]) for key in ("config", "tensors")}
        for name, case in stored.items()
    }
