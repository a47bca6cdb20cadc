"""Needs: which of a model's files a node needs: those with the layers of its shard, and code only where that is run.

The hub process and the runner's child ask here too, so nothing slow is imported.

Layers: to which of them a model's weights belong, and which files hold them, where the names of the weights tell it.

What is in no layer (the embedding, the last norm, the head) goes with layer 0: rank 0 has all of it. The hub process
asks here too, so nothing slow is imported.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from exo_cli.engine.core.models.architectures import FAMILIES

Runs = tuple[tuple[int, int], ...]
"""Layers as half-open ranges, rising."""

_LAYER = re.compile(r"(?:^|\.)layers\.(\d{1,6})\.")
_FOREIGN_PACKING = "hf_quant_config.json"


def is_known(config: Mapping[str, object]) -> bool:
    """Whether a model is of a family that can be split. One with code of its own is what that says."""
    return "model_file" not in config and config.get("model_type") in FAMILIES


def text_facts(config: Mapping[str, object]) -> Mapping[str, object]:
    """What a config says of the model of text: where there are others beside it, that is a part of its own."""
    inner = config.get("text_config")
    return {**config, **inner} if isinstance(inner, dict) else config


def has_plain_weights(config: Mapping[str, object], has: Callable[[str], bool]) -> bool:
    """Whether weights are packed in no way or in mlx's own; the many ways of others are mlx_lm's to know.

    `has(file)`: whether there is such a file beside them.
    """
    packing, inner = config.get("quantization"), config.get("text_config")
    foreign = config.get("quantization_config", packing) != packing
    foreign = foreign or (isinstance(inner, dict) and "quantization_config" in inner)
    odd = isinstance(packing, dict) and packing.get("mode", "affine") != "affine"
    return not (foreign or odd or config.get("quantize_activations") or has(_FOREIGN_PACKING))


def layer_of(weight: str) -> int:
    """The layer that a weight belongs to, by its name."""
    found = _LAYER.search(weight)
    return int(found[1]) if found else 0


def layers_by_file(places: Mapping[str, str]) -> dict[str, list[int]]:
    """Of which layers each file has weights; `places` says in which file each weight is."""
    found = dict[str, set[int]]()
    for weight, file in places.items():
        found.setdefault(file, set()).add(layer_of(weight))
    return {file: sorted(layers) for file, layers in sorted(found.items())}


def runs(layers: Iterable[int]) -> Runs:
    """Some layers as ranges."""
    found = list[tuple[int, int]]()
    for layer in sorted(layers):
        if found and found[-1][1] == layer:
            found[-1] = (found[-1][0], layer + 1)
        else:
            found.append((layer, layer + 1))
    return tuple(found)


def is_among(layers: range, some: Runs) -> bool:
    """Whether all of these layers are among some."""
    return any(start <= layers.start and layers.stop <= end for start, end in some)


TRUST = "--trust-remote-code"
_WORD = re.compile(r"(?:all|(\d+):(\d+))(\+code)?")


@dataclass(frozen=True, slots=True)
class Need:
    """What of a model is to be here. `layers`: those of the shard, None for all; `code`: also what it has to be run."""

    layers: range | None = None
    code: bool = False

    def has(self, file: str, held: Collection[int] | None = None) -> bool:
        """Whether a file is among it that has weights of the layers `held`; None: it has none, or nobody knows."""
        if is_code(file):
            return self.code
        return self.layers is None or held is None or any(layer in self.layers for layer in held)

    @property
    def word(self) -> str:
        """It as one word, for another process."""
        layers = "all" if self.layers is None else f"{self.layers.start}:{self.layers.stop}"
        return layers + "+code" * self.code


def need_in(word: str) -> Need:
    """What such a word means.

    Raises:
        ValueError: nothing.
    """
    if (found := _WORD.fullmatch(word)) is None:
        raise ValueError(f"{word!a} is no need")
    start, end, code = found.groups()
    return Need(None if start is None else range(int(start), int(end)), code is not None)


def is_code(file: str) -> bool:
    """Whether a file is one that could be run."""
    return file.endswith(".py")


def has_own_code(config: Mapping[str, object], tokenizer: Mapping[str, object]) -> bool:
    """Whether a model wants code of its own run, as its config.json or tokenizer_config.json say."""
    return "model_file" in config or "auto_map" in tokenizer


def own_code_refused(name: str) -> str:
    """The one sentence about such a model on a node that does not trust it."""
    return f"{name} brings program code of its own, which runs only on a node started with {TRUST}"
