"""Write a test model as an MLX checkpoint.

Most tests get a checkpoint by name, from `tiny_architectures.write_tiny_model`. A test of the store, which loads no
weights, uses `fake_hub.write_stub_model`.
"""

import json

from tests.engine.inference.tiny_models import CHAT_TEMPLATE, write_tokenizer


def write_checkpoint(folder, config, weights, *, chat_template=CHAT_TEMPLATE):
    """Write a config, weights by name, and a byte-level tokenizer that covers the config's vocabulary."""
    import mlx.core as mx

    folder.mkdir(parents=True, exist_ok=True)
    mx.save_safetensors(str(folder / "model.safetensors"), weights, {"format": "mlx"})
    (folder / "config.json").write_text(json.dumps(config))
    write_tokenizer(folder, config.get("vocab_size", 256), chat_template)
    return folder
