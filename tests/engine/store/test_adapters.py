"""Adapter directories: their cards, base models, files and reservations."""

import json

import pytest

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.placement.adapter import estimate_adapter_bytes, validate_adapter
from exo_cli.engine.store.adapters import card_from_adapter_config
from exo_cli.engine.store.integrity import list_model_files
from exo_cli.engine.store.inventory import card_from_path
from tests.support.builders import make_card
from tests.support.fake_hub import make_safetensors

PEFT = {"peft_type": "LORA", "r": 16, "lora_alpha": 8}
MLX_LM = {"fine_tune_type": "lora", "lora_parameters": {"rank": 8, "scale": 20.0}}


def write_adapter(folder, config, *names):
    folder.mkdir(parents=True)
    (folder / "adapter_config.json").write_text(json.dumps(config))
    for name in names or ["adapter_model.safetensors"]:
        (folder / name).write_bytes(make_safetensors(1000))
    return folder


@pytest.mark.parametrize(
    ("base", "key", "value"),
    [
        (PEFT, "peft_type", "IA3"),
        (PEFT, "use_dora", True),
        (PEFT, "fan_in_fan_out", True),
        (PEFT, "init_lora_weights", "pissa"),
        (PEFT, "layer_replication", [[0, 2], [1, 3]]),
        (PEFT, "alora_invocation_tokens", [5]),
        (PEFT, "task_type", "SEQ_CLS"),
        (PEFT, "a_future_variant", {"on": True}),
        (PEFT, "lora_alpha", "8"),
        (PEFT, "alpha_pattern", {"(": 1}),
        (PEFT, "rank_pattern", {"q_proj": 0}),
        (MLX_LM, "fine_tune_type", "dora"),
        (MLX_LM, "fine_tune_type", "full"),
        (MLX_LM, "lora_parameters", None),
    ],
)
def test_setting_is_refused_by_name(tmp_path, base, key, value):
    with pytest.raises(BadDataError, match=key):
        card_from_path(write_adapter(tmp_path / "lora", base | {key: value}))


def test_only_the_final_weights_and_the_config_are_shared(tmp_path):
    folder = write_adapter(
        tmp_path / "lora", MLX_LM, "adapters.safetensors", "0000100_adapters.safetensors", "data.json"
    )
    assert sorted(list_model_files(folder)) == ["adapter_config.json", "adapters.safetensors"]
    assert card_from_path(folder).storage_bytes == (folder / "adapters.safetensors").stat().st_size


def test_base_model_is_a_hub_name_or_a_path_from_the_training_directory(tmp_path):
    (base := tmp_path / "models" / "base").mkdir(parents=True)
    (base / "config.json").touch()
    for index, (config, expected) in enumerate(
        [
            (MLX_LM | {"model": "./models/base"}, str(base)),
            (PEFT | {"base_model_name_or_path": str(base)}, str(base)),
            (PEFT | {"base_model_name_or_path": "org/name", "revision": "v2"}, "org/name@v2"),
            (PEFT | {"base_model_name_or_path": "/elsewhere/base"}, None),
        ]
    ):
        assert card_from_path(write_adapter(tmp_path / "runs" / str(index), config)).lora.base_model == expected
    downloaded = card_from_adapter_config("org/lora", PEFT | {"base_model_name_or_path": str(base)}, 1)
    assert downloaded.lora.base_model is None


def test_reservation_covers_upcast_and_padded_weights():
    def estimate(storage_bytes, **config):
        return estimate_adapter_bytes(
            make_card(), card_from_adapter_config("lora", PEFT | config, storage_bytes), on_cpu=True
        )

    assert estimate(1000) - estimate(0) == 2000
    assert estimate(1000, rank_pattern={"q_proj": 4}) - estimate(0) == 8000


@pytest.mark.parametrize("engine", ["llamacpp", "mlx-embedding", "plugin"])
def test_other_engines_refuse_adapters(engine):
    adapter = card_from_adapter_config("lora", PEFT, 1)
    assert engine in validate_adapter(make_card(), adapter, engine)
    assert validate_adapter(make_card(), adapter, "mlx") is None
