"""The file layout of diffusion models: one subdirectory per component, as written by Diffusers and mflux.

Names are relative POSIX paths. Single-file checkpoints, precision variants and sample images are never selected.
"""

import re
from collections.abc import Callable, Collection, Mapping

MODEL_INDEX = "model_index.json"
TOKENIZER_FOLDER = "tokenizer"
_WEIGHT_COMPONENTS = ("text_encoder", "transformer", "vae")
COMPONENTS = (*_WEIGHT_COMPONENTS, "scheduler", TOKENIZER_FOLDER)
# mflux writes no configs, so its weight index has to identify the model.
_MFLUX_INDEX = "transformer/model.safetensors.index.json"
_METADATA_FILE = re.compile(
    r"model_index\.json|scheduler/scheduler_config\.json"
    r"|(text_encoder|transformer|vae)/(config|(diffusion_pytorch_)?model\.safetensors\.index)\.json"
    r"|tokenizer/((tokenizer|tokenizer_config|vocab|added_tokens|special_tokens_map)\.json"
    r"|merges\.txt|chat_template\.jinja)"
)
_WEIGHT_FILE = re.compile(r"(text_encoder|transformer|vae)/[A-Za-z0-9][A-Za-z0-9_-]{0,100}\.safetensors")
_SHARD = re.compile(r"(.*)-[0-9]{5}-of-(00[0-9]{3})\.safetensors")

JsonReader = Callable[[str], Mapping[str, object]]


def is_diffusion_model(has_file: Callable[[str], bool]) -> bool:
    """Return whether a model has this layout."""
    return has_file(MODEL_INDEX) or has_file(_MFLUX_INDEX)


def select_metadata(names: Collection[str]) -> list[str]:
    """Select the config, index and tokenizer files."""
    return sorted(filter(_METADATA_FILE.fullmatch, names))


def select_weights(names: Collection[str], read: JsonReader) -> list[str]:
    """Return the expected weight files: those in `names`, their sibling shards, and those that an index lists.

    Absent files must be detected, because mlx-vlm would silently keep random weights in their place.
    """
    weights = set(filter(_WEIGHT_FILE.fullmatch, names))
    shard_matches = filter(None, map(_SHARD.fullmatch, weights))
    shard_sets = {match.groups() for match in shard_matches}  # The STEM and COUNT of STEM-I-of-COUNT.safetensors.
    for stem, count in shard_sets:
        weights.update(f"{stem}-{i + 1:05}-of-{count}.safetensors" for i in range(int(count)))
    for component in _WEIGHT_COMPONENTS:
        index = f"{component}/model.safetensors.index.json"
        if index not in names:
            continue
        indexed = {f"{component}/{file}" for file in _weight_map(read(index)).values()}
        if indexed & weights:  # An index that lists none of the known files is stale.
            weights.update(filter(_WEIGHT_FILE.fullmatch, indexed))
    return sorted(weights)


def missing_components(names: Collection[str]) -> list[str]:
    """Return a file name or pattern for each required component that is absent."""
    present = {name.partition("/")[0] for name in names if _WEIGHT_FILE.fullmatch(name)}
    missing = [f"{component}/*.safetensors" for component in _WEIGHT_COMPONENTS if component not in present]
    tokenizer = f"{TOKENIZER_FOLDER}/tokenizer.json"
    if tokenizer not in names:
        missing.append(tokenizer)
    return missing


def read_pipeline_config(names: Collection[str], read: JsonReader) -> dict[str, object]:
    """Return `model_index.json` with each component's config in place of its class name."""
    config = dict(read(MODEL_INDEX)) if MODEL_INDEX in names else {}
    for component in _WEIGHT_COMPONENTS:
        file = f"{component}/config.json"
        config[component] = read(file) if file in names else {}
    # mflux writes no configs, so infer the pipeline and its depth from the names of the weights.
    if not config["transformer"] and _MFLUX_INDEX in names:
        weights = _weight_map(read(_MFLUX_INDEX))
        is_flux2 = "double_stream_modulation_img.linear.weight" in weights
        if is_flux2:
            blocks = {name.split(".")[1] for name in weights if name.startswith("transformer_blocks.")}
            config = {"_class_name": "Flux2KleinPipeline", **config, "transformer": {"num_layers": len(blocks)}}
    return config


def _weight_map(index: Mapping[str, object]) -> Mapping[str, object]:
    return weight_map if isinstance(weight_map := index.get("weight_map"), dict) else {}
