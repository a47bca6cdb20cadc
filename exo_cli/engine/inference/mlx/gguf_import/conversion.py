"""Convert a GGUF file to an mlx-lm model directory, as `plan_conversion` prescribes."""

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from exo_cli.engine.core.models.gguf_metadata import UnsupportedGgufError
from exo_cli.engine.core.models.gguf_mlx import Weight, plan_conversion
from exo_cli.engine.core.models.weight_files import is_needed_by, layers_by_file
from exo_cli.engine.inference import EngineError, Progress
from exo_cli.engine.inference.mlx.device import release_heap
from exo_cli.engine.inference.mlx.gguf_import.tokenizer import VOCABULARY_KEYS, Vocabulary
from exo_cli.engine.inference.model_files import load_model_json, read_gguf_headers
from exo_cli.engine.store.files import CONFIG, INDEX
from exo_cli.engine.store.gguf_cache import cache_names, remove_conversion
from exo_cli.engine.store.gguf_reader import read_header
from exo_cli.engine.system.filesystem.files import create_once
from exo_cli.engine.system.machine.resources import usable_cpu_count

_TOKENIZER, _TOKENIZER_CONFIG = "tokenizer.json", "tokenizer_config.json"


def convert_gguf_cached(
    cache_folder: Path,
    source: Path,
    on_progress: Progress = lambda *_: None,
    layers: range | None = None,
    *,
    native: bool = False,
) -> Path:
    """Return the directory of the cached conversion of `source`, after converting any of `layers` that it lacks.

    `layers` defaults to all. Each layer has its own file, so the directory is like a partial download. The tokenizer
    goes with layer 0. With `native`, the directory lacks the weights that `NativeWeights` reads from `source`.
    """
    folder = _update_cache(cache_folder, _Converter(source, on_progress, native=native), layers)
    release_heap()  # The runner has not reserved the tokenizer's memory.
    return folder


def _update_cache(cache_folder: Path, converter: _Converter, layers: range | None) -> Path:
    """Return the folder of the cached conversion, after creating it and writing any files that `layers` still lack.

    Also deletes the same model's conversions of outdated format versions.
    """
    gguf_files = list(converter.headers)
    # Each version of the converter has its own folder name. The last name is a variant for the current version, whose
    # folder leaves out the weights that the CPU kernels read directly ("natively") from the GGUF file.
    *outdated_names, current_name, current_native_name = cache_names(gguf_files)
    folder = cache_folder / (current_native_name if converter.is_native else current_name)
    outdated_folders = [cache_folder / name for name in outdated_names]
    create_once(folder, lambda temp_dir: converter.write_configs(temp_dir, has_index=True))
    if not (folder / INDEX).exists():  # The conversion was removed, but a file of the user's kept its folder.
        converter.write_configs(folder, has_index=True)
    for old_folder in outdated_folders:
        with suppress(OSError):
            remove_conversion(old_folder)
    _write_missing_files(folder, converter, layers)
    return folder


def _write_missing_files(folder: Path, converter: _Converter, layers: range | None) -> None:
    weight_map = load_model_json(folder, INDEX)["weight_map"]
    needed = {file for name, file in weight_map.items() if layers is None or is_needed_by(name, layers)}
    if layers is None or 0 in layers:
        create_once(folder / _TOKENIZER, converter.write_tokenizer)
    missing = sorted(file for file in needed if not (folder / file).exists())
    if missing:
        files = _group_by_file(converter.weights)
        converter.total_bytes = sum(weight.size_bytes for file in missing for weight in files[file])
        # The loader reads the native weights afterwards, and they are nearly all of a typical file.
        converter.total_bytes += sum(weight.size_bytes for weight in converter.plan.weights if weight.is_native)
        for file in missing:
            create_once(folder / file, partial(converter.write_weights, files[file]))


def convert_gguf(source: Path, target: Path, on_progress: Progress = lambda *_: None) -> Path:
    """Convert all of `source` to the directory `target` unless it exists, atomically and under a lock."""

    def convert(temp_dir: Path) -> None:
        converter = _Converter(source, on_progress)
        converter.write_configs(temp_dir, has_index=False)
        converter.write_tokenizer(temp_dir / _TOKENIZER)
        converter.total_bytes = sum(weight.size_bytes for weight in converter.weights)
        converter.write_weights(converter.weights, temp_dir / "model.safetensors")

    if not source.is_file():
        raise EngineError(f"{source} is not a file", "bad_model")
    return create_once(target, convert)


def _group_by_file(weights: Iterable[Weight]) -> dict[str, list[Weight]]:
    """Assign each weight to a file that is named after the layers that need it, e.g. model-layers-3.safetensors."""
    files = defaultdict[str, list[Weight]](list)
    for weight in weights:
        # `layers_by_file` turns {weight name: file name} into {file name: layers that need the file}. To get the layers
        # that need one weight, ask about an imaginary file that holds only this weight.
        layers = layers_by_file({weight.name: "imaginary"})["imaginary"]
        files[f"model-layers-{'-'.join(map(str, layers))}.safetensors"].append(weight)
    return files


def _unsupported_error(feature: object) -> EngineError:
    return EngineError(
        f"the mlx engine does not support the GGUF {feature}: use --engine llamacpp", "unsupported_model"
    )


class _Converter:
    """Writes the files of a converted model. Progress counts bytes of weights, out of `total_bytes`."""

    def __init__(self, source: Path, on_progress: Progress, *, native: bool = False) -> None:
        """Read the headers of the GGUF file `source` and plan its conversion. Raises EngineError if it is unsupported.

        With `native`, the plan sets `is_native` on the weights that the CPU kernels can read directly from the GGUF
        file. Those weights need no conversion, so `self.weights` leaves them out.
        """
        self._source = source
        self._on_progress = on_progress
        self.is_native = native
        self._done_bytes = self.total_bytes = 0
        self.headers = read_gguf_headers(source)
        try:
            self.plan = plan_conversion(list(self.headers.values()), native=native)
        except UnsupportedGgufError as error:
            raise _unsupported_error(error) from error
        self.weights = [weight for weight in self.plan.weights if not weight.is_native]

    @cached_property
    def _vocabulary(self) -> Vocabulary:
        return Vocabulary(read_header(self._source, VOCABULARY_KEYS).metadata)

    def write_configs(self, folder: Path, *, has_index: bool) -> None:
        """Create `folder` with the model's and the tokenizer's configs and, if `has_index`, the weight index."""
        config = self.plan.config | self._vocabulary.build_model_config()
        if self.plan.rope_tensors:
            config |= self._read_rope_scaling()
        documents = {CONFIG: config, _TOKENIZER_CONFIG: self._vocabulary.build_tokenizer_config()}
        if has_index:
            weight_map = {}
            for file, weights in _group_by_file(self.weights).items():
                for weight in weights:
                    weight_map.update({parameter.name: file for parameter in weight.parameters})
            documents[INDEX] = {"weight_map": weight_map}
        folder.mkdir(exist_ok=True)
        for name, document in documents.items():
            (folder / name).write_text(json.dumps(document, indent=1))

    def write_tokenizer(self, file: Path) -> None:
        try:
            text = self._vocabulary.build_tokenizer().to_str()
        except Exception as error:  # tokenizers raises plain Exception.
            raise EngineError(f"{self._source.name} has an invalid vocabulary: {error}", "bad_model") from error
        file.write_text(text, "utf-8")

    def write_weights(self, weights: Sequence[Weight], file: Path) -> None:
        from exo_cli.engine.inference.mlx.gguf_import.reader import TensorReader
        from exo_cli.engine.inference.mlx.gguf_import.weights import write_safetensors

        write_safetensors(TensorReader(self.headers, usable_cpu_count()), weights, file, self._report)

    def _report(self, size_bytes: int) -> None:
        self._done_bytes += size_bytes
        self._on_progress(self._done_bytes, self.total_bytes)

    def _read_rope_scaling(self) -> dict[str, Any]:
        """Return config.json's overrides for RoPE scaling, which GGUF stores as a divisor (factor) per frequency."""
        from exo_cli.engine.inference.mlx.gguf_import.reader import TensorReader
        from exo_cli.engine.inference.mlx.gguf_import.rope_factors import read_rope_factors
        from exo_cli.engine.inference.mlx.gguf_import.weights import read_floats

        reader = TensorReader(self.headers, n_threads=1)
        divisors = {tensor.name: read_floats(reader, tensor) for tensor in self.plan.rope_tensors}
        try:
            return read_rope_factors(self.plan.config, divisors)
        except UnsupportedGgufError as error:
            raise _unsupported_error(error) from error
