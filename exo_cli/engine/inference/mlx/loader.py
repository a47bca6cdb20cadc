"""From a model folder to weights in memory: only those of the layers asked for, one layer after another.

It knows folders of safetensors with a config.json; GGUF files are made into one first. Nothing that comes with a model
is run unless the node trusts it: what would need that is refused in one sentence.

In which numbers the weights of a shard are held: as stored, or in float32 where somebody says so.

What is computed on a CPU is float32 in any case, see `products`. Weights that are held so take two to eight times the
memory, and more time to read.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, cast

import mlx.core as mx
import mlx.nn
from mlx.utils import tree_flatten, tree_map, tree_unflatten
from pydantic import ValidationError

from exo_cli.engine.core.models.architectures import FAMILIES
from exo_cli.engine.core.models.weight_files import has_plain_weights, is_known, layer_of
from exo_cli.engine.core.tasks import Sampling
from exo_cli.engine.inference import CalledOffError, Cancelled, EngineError, Progress, model_files
from exo_cli.engine.inference.mlx.device import has_kernels, on_gpu
from exo_cli.engine.inference.mlx.gguf import converted_in
from exo_cli.engine.inference.mlx.model_runner import Share, narrow
from exo_cli.engine.inference.mlx_lm_imports import model_module, new_model, parts_of, whole_mlx_lm
from exo_cli.engine.inference.model_files import json_if_any, json_of
from exo_cli.engine.store.files import INDEX, weight_files
from exo_cli.engine.system.installation import install_command

nn: Any = mlx.nn  # Its names come without types.


@dataclass(frozen=True, slots=True)
class Precision:
    """A choice and its reason, as a sentence for people.

    `wide`: what is computed is float32 also where weights are not.
    """

    float32: bool
    note: str
    wide: bool = True


def choose(wish: Literal["auto", "stored", "float32"]) -> Precision:
    """How to hold weights."""
    if wish != "auto":
        return Precision(wish == "float32", f"weights {'in float32' if wish == 'float32' else 'as stored'}: asked for")
    if on_gpu():
        return Precision(False, "weights as stored: on a GPU")
    if has_kernels():
        return Precision(False, "weights as stored, computed in float32")
    return Precision(False, "weights as stored, computed by mlx itself: with exo-cli[cpu] that is several times faster")


def to_float32(module: Any) -> None:
    """Unpack and widen the weights of a module, lazily."""
    unpacked = [(path, plain) for path, leaf in module.named_modules() if path and (plain := _unpacked(leaf))]
    if unpacked:
        module.update_modules(tree_unflatten(unpacked))
    module.update(tree_map(_widened, module.parameters()))


def unpacked(module: Any) -> Any:
    """The module itself in float32 where it is a packed one, else the same with its weights widened, lazily."""
    plain = _unpacked(module)
    if plain is not None:
        return plain
    to_float32(module)
    return module


def compute_in_float32(module: Any) -> None:
    """Have what goes through a module be float32, whatever its matrices are: the vectors in it (norms, biases) decide.

    On a CPU a product with packed weights takes 8 times as long in bfloat16, and 35 times in float16.
    """
    for part in module.modules():
        for name, value in part.items():
            if isinstance(value, mx.array) and value.ndim < 2:
                part[name] = _widened(value)


def is_packed(module: Any) -> bool:
    """Whether any of its weights are."""
    return any("scales" in part for part in module.modules())


def has_half_experts(module: Any) -> bool:
    """Whether it has experts of 16 bits, which mlx does not multiply on a CPU."""
    kind = model_module("switch_layers").SwitchLinear
    return any(type(part) is kind and part.weight.dtype != mx.float32 for part in module.modules())


def _widened(value: mx.array) -> mx.array:
    return value.astype(mx.float32) if mx.issubdtype(value.dtype, mx.floating) else value


def _unpacked(module: Any) -> Any:
    """The plain module that a packed one stands for. Scales are widened first: 16 bits would round each weight."""
    if "scales" not in module:
        return None
    kinds: dict[type, Any] = {
        nn.QuantizedLinear: nn.Linear,
        nn.QuantizedEmbedding: nn.Embedding,
        nn.QuantizedAllToShardedLinear: nn.AllToShardedLinear,
        nn.QuantizedShardedToAllLinear: nn.ShardedToAllLinear,
    }
    if type(module) not in kinds:
        switches = model_module("switch_layers")
        kinds[switches.QuantizedSwitchLinear] = switches.SwitchLinear
    if type(module) not in kinds:
        raise EngineError(f"{type(module).__name__} weights cannot be held in float32", "unsupported_model")
    if module.mode != "affine":
        weight = mx.dequantize(module.weight, module.scales, None, module.group_size, module.bits, module.mode)
    else:
        scales, biases = module.scales.astype(mx.float32), module.biases.astype(mx.float32)
        weight = mx.dequantize(module.weight, scales, biases, module.group_size, module.bits)
    plain = kinds[type(module)].__new__(kinds[type(module)])
    nn.Module.__init__(plain)
    plain.weight = _widened(weight)
    if hasattr(module, "group"):
        plain.group = module.group
    if "bias" in module:
        plain.bias = module.bias.astype(mx.float32)
    return plain


@dataclass(frozen=True, slots=True)
class Folder:
    """A model folder whose config was read and found harmless. `sampling`: what its makers advise."""

    path: Path
    config: dict[str, Any]
    sampling: Sampling

    @property
    def known(self) -> bool:
        """Whether the model is of a family that can be split."""
        return is_known(self.config)

    @property
    def has_rows(self) -> bool:
        """Whether the model is known to answer several requests at once as it answers each alone."""
        return self.known and FAMILIES[self.config["model_type"]].has_rows


def open_folder(path: Path, cache_folder: Path, *, trusts_code: bool = False) -> Folder:
    """The folder of a model: `path`, or what a GGUF file at `path` is made into, once, in the cache.

    Raises:
        EngineError: it is not there, cannot be read, or would need code that comes with it and is not trusted.
    """
    if path.is_file():
        path = converted_in(cache_folder, path)
    config = json_of(path, "config.json")
    if "model_file" in config:
        model_files.check(path, config["model_file"], trusts_code=trusts_code)
    generation = json_if_any(path, "generation_config.json")
    ends = generation.get("eos_token_id")
    return Folder(path, config if ends is None else {**config, "eos_token_id": ends}, _advised(generation))


def _advised(generation: dict[str, Any]) -> Sampling:
    """How to choose tokens, as far as it makes sense: a figure that does not is in nobody's way."""
    advised = Sampling()
    for name in ("temperature", "top_p", "top_k", "min_p"):
        with suppress(ValidationError):
            advised = advised.or_else(Sampling.model_validate({name: generation.get(name)}))
    return advised


def load_model(
    folder: Folder,
    share: Share,
    precision: Precision,
    on_progress: Progress,
    cancelled: Cancelled,
    cut: Callable[[Any], None] = lambda _: None,
) -> Any:
    """The model narrowed to `share`, its weights in memory as `precision` says. `cut` takes parts out of its layers.

    Raises:
        EngineError: a file or a weight is missing or does not fit.
        CalledOffError: `cancelled` became true.
    """
    layers = share.layers
    if folder.known:
        model = _quick(folder, share) if _is_plain(folder) else _through_mlx_lm(folder)
        if not _is_plain(folder):
            narrow(model, share)
        cut(model)
        holders = list(_holders(parts_of(model), layers))
    else:
        model = _through_mlx_lm(folder)
        holders = [(model, None)]
    own = 0
    for holder, key in holders:
        if cancelled():
            raise CalledOffError("load")
        if precision.float32:
            _widen(holder, key)
        elif precision.wide:
            _prepare_stored(_value(holder, key))
        mx.eval(_value(holder, key).parameters())
        if isinstance(holder, list):
            own += 1
            on_progress(own, len(layers))
    mx.clear_cache()
    on_progress(len(layers), len(layers))
    return model


def model_bytes(model: Any) -> int:
    """Bytes of weights held."""
    return sum(value.nbytes for value in _parameters(model).values())


def _parameters(model: Any) -> dict[str, mx.array]:
    return dict(cast("list[tuple[str, mx.array]]", tree_flatten(model.parameters())))


def _holders(parts: Any, layers: range) -> Iterator[tuple[Any, Any]]:
    """(holder, key) of each module with weights here, in the order of reading: holder[key] is the module."""
    for name in ("embed_tokens", "norm"):
        if name in parts.inner:
            yield parts.inner, name
    if "lm_head" in parts.text:
        yield parts.text, "lm_head"
    for at in layers:
        yield parts.inner.layers, at


def _value(holder: Any, key: Any) -> Any:
    return holder if key is None else holder[key]


def _prepare_stored(module: Any) -> None:
    """A module whose weights stay as stored, for a CPU."""
    if has_kernels() or is_packed(module):
        compute_in_float32(module)
    elif has_half_experts(module):
        why = f"16-bit experts need the cpu extra to run on a CPU: {install_command('cpu')}"
        raise EngineError(why, "unsupported_model")


def _widen(holder: Any, key: Any) -> None:
    if key is None:
        to_float32(holder)
    else:
        holder[key] = unpacked(holder[key])


def _is_plain(folder: Folder) -> bool:
    return has_plain_weights(folder.config, lambda name: (folder.path / name).exists())


def _through_mlx_lm(folder: Folder) -> Any:
    is_own = "model_file" in folder.config  # which was let pass when the folder was opened
    # The folder is only read: nothing that Python makes of the code is put there.
    sys.dont_write_bytecode = sys.dont_write_bytecode or is_own
    try:
        model, _ = whole_mlx_lm("utils").load_model(folder.path, lazy=True, trust_remote_code=is_own)
    except (FileNotFoundError, ValueError, KeyError, TypeError) as error:
        # It may name each of hundreds of weights; the log has them all.
        raise EngineError(f"{folder.path.name} cannot be loaded: {str(error)[:300]}", "bad_model") from error
    return model


def _quick(folder: Folder, share: Share) -> Any:
    model, layers = new_model(folder.config), share.layers
    weights = {name: value for name, value in _weights(folder, layers).items() if layer_of(name) in layers}
    weights = dict(model.sanitize(weights)) if hasattr(model, "sanitize") else weights
    if packing := folder.config.get("quantization"):
        _pack(model, packing, weights)
    narrow(model, share)
    if not share.leads:
        wanted = _parameters(model)
        weights = {name: value for name, value in weights.items() if name in wanted}
    try:
        model.eval()
        model.load_weights(list(weights.items()), strict=True)
    except ValueError as error:
        raise EngineError(
            f"the weights of {folder.path.name} do not fit its config.json: {error}", "bad_model"
        ) from error
    return model


def _weights(folder: Folder, layers: range) -> dict[str, mx.array]:
    """All weights in the files that have some of these layers; no others need be here, and nothing is read yet."""
    try:
        files = weight_files(folder.path)
    except (OSError, ValueError) as error:
        raise EngineError(f"{folder.path}: {error}", "bad_model") from error
    # The index may be stale, so it selects files only in a partial download.
    if not all(file.is_file() for file in files) and (places := json_if_any(folder.path, INDEX).get("weight_map")):
        files = sorted({folder.path / file for name, file in places.items() if layer_of(name) in layers})
    if missing := [file.name for file in files if not file.is_file()]:
        raise EngineError(f"{folder.path} lacks {', '.join(missing)}", "bad_model")
    if not files:
        raise EngineError(f"{folder.path} has no model*.safetensors", "bad_model")
    weights: dict[str, mx.array] = {}
    for file in files:
        try:
            weights.update(cast("dict[str, mx.array]", mx.load(str(file))))
        except (RuntimeError, ValueError) as error:
            raise EngineError(f"{file} cannot be read: {error}", "bad_model") from error
    return weights


def _pack(model: Any, packing: dict[str, Any], weights: dict[str, mx.array]) -> None:
    """Make packed modules where the weights are packed."""

    def how(path: str, module: Any) -> bool | dict[str, Any]:
        if path in packing:
            own: bool | dict[str, Any] = packing[path]
            return own
        if not hasattr(module, "to_quantized") or f"{path}.scales" not in weights:
            return False
        # What the weights themselves say counts: the figures at the top need not hold for each of them.
        columns = module.weight.shape[-1]
        bits = weights[f"{path}.weight"].shape[-1] * 32 // columns
        return {"group_size": columns // weights[f"{path}.scales"].shape[-1], "bits": bits}

    nn.quantize(model, group_size=packing["group_size"], bits=packing["bits"], class_predicate=how)
