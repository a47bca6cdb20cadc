"""The speed model against published measurements: one measurement of a device must predict the others on it.

`python -m bench.published_speeds` fits the model's constants to half of the devices. `--score` prints the errors of
the current constants on both halves instead.
"""

import math
import sys
import tomllib
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

from exo_cli.engine.core.cards import ModelCard, card_from_config
from exo_cli.engine.core.devices import DeviceReservation, DeviceSpeed, OffloadPlan
from exo_cli.engine.core.models.gguf_estimate import estimate_gguf_card
from exo_cli.engine.core.placement import speed
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.placement.workloads import RequestSize
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.topology import NodeSpeed
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.households import make_gpu, make_household, make_mac, make_pc

DATA = tomllib.loads((Path(__file__).parents[1] / "tests/data/published_speeds.toml").read_text())
LIMITS = {"decode": (0.7, 1.3), "prefill": (0.5, 2)}
FITTED = (
    "_GPU_LAYER_SECONDS", "_METAL_LAYER_SECONDS", "_MOE_LAYER_COST", "_EXPERT_PADDING_TOKENS", "_ATTENTION_COST",
    "_MOE_PREFILL_COST", "_UPLOAD_BYTES_PER_SECOND",
)  # fmt: skip
Table = dict[str, Any]


class Prediction(NamedTuple):
    """`ratio` is the predicted rate divided by the published one."""

    device: str
    model: str
    ratio: float


@cache
def find_card(model: str, engine: str) -> ModelCard:
    if entry := load_catalog().get(model):
        assert entry.gguf_card
        return entry.card if engine == "mlx" else entry.gguf_card
    assert model == "llama2-7b"
    config = {
        "model_type": "llama", "hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 32,
        "num_attention_heads": 32, "num_key_value_heads": 32, "vocab_size": 32000, "max_position_embeddings": 4096,
        "tie_word_embeddings": False, "quantization": {"bits": 4, "group_size": 64},
    }  # fmt: skip
    card = card_from_config("meta/llama2", config, int(3.56 * 2**30))
    return estimate_gguf_card(card, config, "meta/llama2:Q4_0", 0, None, has_mtp_head=False)


def predict_seconds(device: Table, row: Table, phase: str, rate: int) -> float:
    """Return a row's time per token on a node whose probe has measured `rate` for that phase."""
    if device["backend"] == "metal":
        facts = make_mac("a", 192)
    else:
        facts = make_pc("a", 128, make_gpu(96, llamacpp=device["backend"], shares_ram="shares_ram" in device))
    device_id = facts.devices[0].device_id
    measured = {
        "speed": NodeSpeed(float16=rate // 2, int8=rate * 16 // 17, int4=rate * 16 // 9, prefill=rate),
        "llamacpp_speeds": (DeviceSpeed(device_id=device_id, bytes_per_second=rate, prefill_weights_per_second=rate),),
    }
    state = make_household(facts.model_copy(update=measured))
    engine = "mlx" if "runs_mlx" in device else "llamacpp"
    card = find_card(row["model"], engine)
    gpu = DeviceReservation(device_id=device_id, memory_bytes=0, n_layers=row.get("gpu_layers", card.n_layers) + 1)
    rank: Any = SimpleNamespace(node_id="a", layers=range(card.n_layers), share=1, devices=[gpu], offload=None)
    if engine == "llamacpp":
        in_ram = tuple(range(row.get("cpu_expert_layers", 0)))
        rank.offload = OffloadPlan(
            cache_tokens=1, n_slots=1, batch_tokens=row.get("batch", 512), cpu_expert_layers=in_ram
        )
    model = speed.SpeedModel(state, PlaceInstance(model_card=card, engine=engine), Ledger(state))
    depth = row.get("depth", 0)
    if phase == "prefill":
        n_tokens = row.get("prompt", 512)
        return model.estimate([rank], RequestSize(n_tokens, 0, depth)).prefill_seconds / n_tokens
    return model.estimate([rank], RequestSize(0, 1, depth)).decode_seconds


def list_predictions(phase: str, *, held_out: bool) -> list[Prediction]:
    """Solve each device's rate from its first row, and predict its other rows."""
    predictions = []
    for name, device in DATA["devices"].items():
        if device.get("held_out", False) != held_out:
            continue
        given, *others = (row for row in device["rows"] if phase in row)
        fixed_seconds = predict_seconds(device, given, phase, 1 << 58)
        work = 1e9 * (predict_seconds(device, given, phase, 10**9) - fixed_seconds)
        rate = round(work / (1 / given[phase] - fixed_seconds))
        for row in others:
            predicted = 1 / predict_seconds(device, row, phase, rate)
            predictions.append(Prediction(name, row["model"], predicted / row[phase]))
    return predictions


def list_misses(phase: str, predictions: list[Prediction]) -> list[Prediction]:
    low, high = LIMITS[phase]
    return [prediction for prediction in predictions if not low <= prediction.ratio <= high]


def fit() -> None:
    """Minimize the squared logarithms of the ratios by coordinate descent, and print the constants."""
    for step in (*[1.4] * 4, *[1.15] * 4, *[1.05] * 4):
        for name in FITTED:
            start = getattr(speed, name)
            losses = {}
            for value in (start, start * step, start / step):
                setattr(speed, name, value)
                ratios = (each.ratio for phase in LIMITS for each in list_predictions(phase, held_out=False))
                losses[value] = sum(math.log(ratio) ** 2 for ratio in ratios)
            setattr(speed, name, min(losses, key=losses.__getitem__))
    for name in FITTED:
        print(f"{name} = {getattr(speed, name):.2g}")


def print_score(*, held_out: bool) -> None:
    for phase in LIMITS:
        predictions = list_predictions(phase, held_out=held_out)
        n_hits = len(predictions) - len(list_misses(phase, predictions))
        print(f"{'held-out' if held_out else 'fitted'} {phase}: {n_hits} of {len(predictions)}")
        for device, model, ratio in predictions:
            print(f"  {ratio:.2f}  {device}, {model}")


if __name__ == "__main__":
    if "--score" in sys.argv:
        print_score(held_out=True)
    else:
        fit()
    print_score(held_out=False)
