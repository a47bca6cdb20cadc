"""Stored PEFT adapters for the `base` cases: a config, the names and shapes of the tensors, and PEFT's logits."""

import gzip
import json
from functools import cache

from safetensors.numpy import save_file

from tests.oracle import cases

FILE = cases.DATA.with_name("adapters.json.gz")


@cache
def load_adapter_cases():
    return json.loads(gzip.decompress(FILE.read_bytes()))


def create_weights(tensors):
    return {name: 0.5 * cases.create_tensor(name, shape) for name, shape in tensors.items()}


def write_adapter(folder, config, weights, file="adapter_model.safetensors"):
    folder.mkdir(exist_ok=True)
    (folder / "adapter_config.json").write_text(json.dumps(config))
    save_file(weights, folder / file)
    return folder


def write_case(folder, case):
    """Write a case's base model and adapter, and return their directories."""
    folder.mkdir(exist_ok=True)
    base = cases.write_checkpoint(folder / "base", case["base_config"], case["base_tensors"])
    return base, write_adapter(folder / "adapter", case["config"], create_weights(case["tensors"]))
