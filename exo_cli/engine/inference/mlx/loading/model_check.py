"""Run the loader on a whole model without reading its weights, to find what loading or splitting it would raise."""

from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.model_config import get_text_fields
from exo_cli.engine.core.models.split_report import SplitReport
from exo_cli.engine.inference import EngineError, patches
from exo_cli.engine.inference.mlx.loading.loader import open_model, open_model_directory
from exo_cli.engine.inference.mlx.model_runner import StageSpec
from exo_cli.engine.store.files import read_safetensors_header

STORED_DTYPES = {
    "F32": mx.float32,
    "F16": mx.float16,
    "BF16": mx.bfloat16,
    "C64": mx.complex64,
    "BOOL": mx.bool_,
    "I8": mx.int8,
    "I16": mx.int16,
    "I32": mx.int32,
    "I64": mx.int64,
    "U8": mx.uint8,
    "U16": mx.uint16,
    "U32": mx.uint32,
    "U64": mx.uint64,
    "F8_E4M3": mx.uint8,
    "F8_E8M0": mx.uint8,
}
"""How `mx.load` reads each safetensors type."""


def check_weights(path: Path, n_layers: int, *, headers_only: bool) -> Any:
    """Return the lazy model. Raise EngineError if it cannot be built from its config, or its weights do not fit it.

    `path` is a model directory. Pass `headers_only` if its weight files contain only their headers and no tensor data.
    Remote code never runs.
    """
    with patches.replace_temporarily(mx, "load", _load_stand_ins) if headers_only else nullcontext():
        folder = open_model_directory(path, cache_folder=path)  # Only GGUF files use the cache folder.
        whole_model = StageSpec(range(n_layers), is_first_rank=True)
        model, _unread_tensors = open_model(folder, whole_model)
        return model


def check_split(path: Path, model: Any) -> SplitReport:
    """Report the size of each of a model's layers, and the layers at which a pipeline stage can start (the cuts).

    `path` is the model's directory, and `model` is the lazy result of `check_weights`. If the model cannot be split,
    the report's `refusal` gives the reason. That is not raised as an error, because the model can run on one node.
    """
    from exo_cli.engine.inference.mlx.stages.measurement import measure_layers
    from exo_cli.engine.inference.mlx.stages.split_check import find_cuts

    config = open_model_directory(path, cache_folder=path).config  # Only GGUF files use the cache folder.
    report = SplitReport()
    with suppress(Exception):  # If measuring fails, the report has no sizes, and placement keeps its estimates.
        layers, outer_bytes = measure_layers(model, get_text_fields(config))
        report = SplitReport(layers=tuple(layers), outer_bytes=outer_bytes)
    try:
        return report.model_copy(update={"cuts": tuple(find_cuts(config))})
    except EngineError as error:
        return report.model_copy(update={"refusal": " ".join(str(error).split())[:300]})


def _load_stand_ins(file: str) -> dict[str, mx.array]:
    """Replace `mx.load`: return lazy arrays of ones, shaped as the header says. Ones pass the few checks of values."""
    header: dict[str, Any] = read_safetensors_header(Path(file))[1]
    header.pop("__metadata__", None)
    if unknown := {entry["dtype"] for entry in header.values()} - STORED_DTYPES.keys():
        raise ValueError(f"unsupported dtype {min(unknown)}")
    return {name: mx.ones(entry["shape"], STORED_DTYPES[entry["dtype"]]) for name, entry in header.items()}
