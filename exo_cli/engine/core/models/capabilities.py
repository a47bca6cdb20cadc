"""The kinds of request that a model can serve, and their detection from its config."""

from collections.abc import Callable, Mapping
from typing import Literal

from exo_cli.engine.core.models.families import FAMILIES
from exo_cli.engine.core.models.vision import supports_image_input

Capability = Literal["completion", "vision", "embedding", "rerank", "image", "image_edit"]
"""Named as in the Ollama API where it has a name. `vision` is image input, and `image` is image generation."""

TEXT_ONLY: tuple[Capability, ...] = ("completion",)
CAPABILITY_LABELS: Mapping[Capability, str] = {
    "completion": "text generation",
    "vision": "image input",
    "embedding": "embeddings",
    "rerank": "reranking",
    "image": "image generation",
    "image_edit": "image edits",
}

EMBEDDING_MODELS = {model_type: model for family in FAMILIES for model_type, model in family.embeddings.items()}
EMBEDDING_MODULES = {model_type: model.module for model_type, model in EMBEDDING_MODELS.items()}
"""The module of `mlx_vlm.models` for each architecture that can embed."""
ENCODER_MODULES = {model_type: model.module for model_type, model in EMBEDDING_MODELS.items() if model.is_encoder}
"""Those that can also rerank."""
MAX_EMBEDDING_CONTEXT = 8192
"""These models process an input in one pass, with attention masks that grow quadratically."""

MODULES_FILE = "modules.json"
SENTENCE_CONFIG = "config_sentence_transformers.json"
TRANSFORMER_CONFIG = "sentence_bert_config.json"


def read_pooling_settings(
    has_file: Callable[[str], bool], read: Callable[[str], Mapping[str, object]]
) -> dict[str, object]:
    """Return the extra config keys that `card_from_config` needs for a sentence-transformers model, else nothing."""

    def read_key(file: str, key: str) -> object:
        return read(file).get(key) if has_file(file) else None

    if not has_file(MODULES_FILE) or read_key(SENTENCE_CONFIG, "model_type") not in (None, "SentenceTransformer"):
        return {}
    max_length = read_key(TRANSFORMER_CONFIG, "max_seq_length") or read_key("tokenizer_config.json", "model_max_length")
    return {"has_pooling": True, "max_seq_length": max_length}


def capabilities_from_config(config: Mapping[str, object], *, has_pooling: bool) -> tuple[Capability, ...] | None:
    """Return a model's capabilities, or None for a plain language model.

    `has_pooling` is whether it has a sentence-transformers pooling module. Nothing else distinguishes an embedding
    model from the decoder that it was trained from.
    """
    classes = config.get("architectures")
    labels = config.get("id2label")
    model_class = str(classes[0]) if isinstance(classes, list) and classes else ""
    model_type = str(config.get("model_type"))
    # Pooling marks an embedding model, except on a causal LM that exo cannot embed with: that still generates text.
    if has_pooling and (model_type in EMBEDDING_MODULES or not model_class.endswith("ForCausalLM")):
        return ("embedding",)
    if model_class.endswith("ForSequenceClassification"):
        n_labels = len(labels) if isinstance(labels, dict) else config.get("num_labels")
        return ("rerank",) if n_labels == 1 else None
    if model_type in ENCODER_MODULES and model_class.endswith(("Model", "ForMaskedLM")):
        return ("embedding",)
    return ("completion", "vision") if supports_image_input(config) else None
