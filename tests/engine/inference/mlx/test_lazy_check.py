"""The check before a download accepts the models that load, given only the headers of their weight files."""

import os

import pytest

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.model_check import check_weights
from exo_cli.engine.store.files import read_safetensors_header
from tests.engine.inference.mlx.test_checkpoint import load_layers
from tests.engine.inference.tiny_models import LAYERS
from tests.support.tiny_architectures import ALL_CONFIGS, write_tiny_model

pytestmark = pytest.mark.long


@pytest.mark.parametrize("name", ALL_CONFIGS)
@pytest.mark.sweep(8)
def test_headers_suffice(tmp_path, name):
    file = write_tiny_model(tmp_path / "m", name, quantized=True) / "model.safetensors"
    os.truncate(file, 8 + read_safetensors_header(file)[0])
    check_weights(file.parent, LAYERS, headers_only=True)
    with pytest.raises(EngineError, match="cannot be read"):
        load_layers(file.parent, range(LAYERS))
