"""The language model dimensions in the `config.json` of published models, by Hugging Face repository.

They were read from the copies in github.com/ai-dynamo/aiconfigurator, without vision and quantization settings.
`FAMILY_CONFIGS` adds a model of each other current type, also from mlc-llm's presets and other public copies.
"""

import json
from pathlib import Path
from typing import Any

PUBLISHED_CONFIGS: dict[str, dict[str, Any]] = json.loads(
    (Path(__file__).parents[1] / "data" / "model_configs.json").read_text()
)
FAMILY_CONFIGS: dict[str, dict[str, Any]] = PUBLISHED_CONFIGS | json.loads(
    (Path(__file__).parents[1] / "data" / "family_configs.json").read_text()
)
