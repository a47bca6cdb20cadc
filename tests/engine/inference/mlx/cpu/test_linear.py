"""Large matrices as a runner computes them: in a process that has the library in front."""

import itertools
import json
import os
import subprocess
import sys

import numpy as np
import pytest

from exo_cli.engine.runner.blas import blas_environment
from tests.engine.inference.tiny_models import CONFIGS

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="on macOS mlx has Accelerate")

COMPUTE = """
import copy, json
import mlx.core as mx
import mlx.nn as nn
from exo_cli.engine.inference.mlx_lm_imports import model_module
from exo_cli.engine.inference.mlx.loader import to_float32
from exo_cli.engine.inference import matrices, products

matrices._PART = 1 << 12  # so that small ones are shared by cores too
switches = model_module("switch_layers")

class Model(nn.Module):
    def __init__(self, dtype, how):
        super().__init__()
        self.large, self.odd = nn.Linear(192, 130), nn.Linear(90, 9)
        self.words, self.experts = nn.Embedding(170, 192), switches.SwitchLinear(192, 96, 5)
        self.set_dtype(dtype)
        if how:
            fits = lambda _, part: hasattr(part, "to_quantized") and part is not self.odd
            nn.quantize(self, **how, class_predicate=fits)
        self.twin = self.large
    def __call__(self, x, which):
        seen = mx.expand_dims(x, (-2, -3))
        odd = self.odd(x[..., :90])
        experts = self.experts(seen, which % 5)
        return [self.large(x), odd, self.words.as_linear(x), self.words(which), experts, self.twin(x)]

def told(model, inputs):
    return [[[each.shape, each.reshape(-1).tolist()] for each in model(*given)] for given in inputs]

kinds = {dtype: (getattr(mx, dtype), None) for dtype in ("float32", "float16", "bfloat16")}
kinds |= {f"{bits} bits": (mx.float16, {"group_size": 64, "bits": bits}) for bits in (2, 3, 4, 5, 6, 8)}
modes = {"mxfp4": (32, 4), "nvfp4": (16, 4), "mxfp8": (32, 8)}
kinds |= {mode: (mx.bfloat16, {"group_size": size, "bits": bits, "mode": mode}) for mode, (size, bits) in modes.items()}
shapes = (1, 1), (3, 1), (2, 2), (3, 3), (1, 40)
mx.random.seed(0)
# No expert is asked about more positions than have the same bits together.
words = [mx.arange(2 * rows * length).reshape(rows, length, 2) * 7 % 170 for rows, length in shapes]
inputs = [(mx.random.normal((*shape, 192)), which) for shape, which in zip(shapes, words, strict=True)]
inputs += [(x[:1, :1], which[:1, :1]) for x, which in inputs]
for name, (dtype, how) in kinds.items():
    model = Model(dtype, how)
    plain = copy.deepcopy(model)
    to_float32(plain)
    said = [told(plain, inputs)]
    for cores in (1, 2):
        quick = copy.deepcopy(model)
        assert products.hasten(quick, cores)
        said.append(told(quick, inputs))
    print(json.dumps([name, said]))
"""


ODD = 1
"""The one of these that mlx computes itself: its rows are no whole steps."""


@pytest.fixture(scope="module")
def said(tmp_path_factory):
    environment = {**os.environ, **blas_environment(tmp_path_factory.mktemp("cache"), 1)}
    command = [sys.executable, "-P", "-c", COMPUTE]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True, env=environment)
    return dict(map(json.loads, done.stdout.splitlines()))


KINDS = ["float32", "float16", "bfloat16", *(f"{bits} bits" for bits in (2, 3, 4, 5, 6, 8)), "mxfp4", "nvfp4", "mxfp8"]


@pytest.mark.parametrize("kind", KINDS)
def test_they_are_what_float32_gives(said, kind):
    plain, quick, _ = said[kind]
    for ours, theirs in zip(itertools.chain(*quick), itertools.chain(*plain), strict=True):
        assert ours[0] == theirs[0]
        assert np.allclose(ours[1], theirs[1], rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("kind", KINDS)
def test_the_bits_depend_neither_on_the_cores_nor_on_a_few_beside(said, kind):
    _, one, two = said[kind]
    assert one == two
    together, alone = one[:3], one[5:8]
    for several, single in zip(together, alone, strict=True):
        for at, ((_, numbers), (_, first)) in enumerate(zip(several, single, strict=True)):
            assert at == ODD or numbers[: len(first)] == first


FAMILIES = """
import json, sys
from pathlib import Path
import mlx.core as mx
from exo_cli.engine.inference.mlx.loader import load_model, open_folder
from exo_cli.engine.inference.mlx.loader import Precision
from exo_cli.engine.inference.mlx.cpu.linear import hasten
from exo_cli.engine.inference.mlx.model_runner import Share
from tests.engine.inference.tiny_models import CONFIGS, LAYERS, write_model

WIDTHS = {"intermediate_size": 64, "moe_intermediate_size": 32}  # in whole groups, so that all of it is packed

def logits(model):
    return [model(mx.array(tokens)) for tokens in ([[1, 2, 3, 4, 5]], [[6]], [[7], [8], [9]])]

def away(family, packed):
    folder = write_model(Path(sys.argv[1]) / f"{family}-{packed}", family, packed=packed, dtype="bfloat16", **WIDTHS)
    wide, stored = (
        load_model(open_folder(folder, folder), Share(range(LAYERS)), Precision(how, ""), print, lambda: False)
        for how in (True, False)
    )
    assert hasten(stored, 2)
    return max(mx.abs(one - other).max().item() for one, other in zip(logits(wide), logits(stored), strict=True))

# The head of seed_oss takes packed words for numbers, in mlx_lm too.
kinds = [(family, packed) for family in CONFIGS for packed in (False, True) if (family, packed) != ("seed_oss", True)]
print(json.dumps([[family, packed, away(family, packed)] for family, packed in kinds]))
"""


def test_each_family_computes_with_what_is_stored_as_in_float32(tmp_path):
    environment = {**os.environ, **blas_environment(tmp_path / "cache", 1)}
    command = [sys.executable, "-c", FAMILIES, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, env=environment)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert {family for family, *_ in found} == set(CONFIGS)
    assert [row for row in found if row[2] > 1e-4] == []
