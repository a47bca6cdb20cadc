"""Seed the random generators that tests and the code under test use without naming a seed."""

import random
import sys
from functools import partial

import trio

from exo_cli.engine.system import random_ids

_SAMPLING_SEEDS = random.Random()


def seed_generators(seed):
    """Seed Python, trio's scheduler and `repeat_sampling_seeds`, and NumPy and MLX if they are already imported."""
    for generator in (random, trio._core._run._r, _SAMPLING_SEEDS):
        generator.seed(seed)
    for name in ("numpy.random", "mlx.core.random"):
        if module := sys.modules.get(name):
            module.seed(random.getrandbits(32))


def repeat_sampling_seeds():
    """Make requests without a seed draw one from a seeded generator. Their seeds still differ from each other."""
    original, replacement = random_ids.random_seed, partial(_SAMPLING_SEEDS.getrandbits, 32)
    for name, module in list(sys.modules.items()):
        if name.startswith("exo_cli.") and getattr(module, "random_seed", None) is original:
            module.random_seed = replacement
