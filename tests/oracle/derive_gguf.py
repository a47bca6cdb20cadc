"""Write exo_cli/engine/core/models/gguf_names.py: `python -m tests.oracle.derive_gguf`.

A case that describes its checkpoint gets a whole mapping. A tensor of its GGUF file maps to the parameter with the same
values in mlx-lm's model, and a metadata key to the settings with the same meaning and value. Any other key must keep
its value. A mapping that a record spells out only gets tensor names, from the table of the `gguf` package.
"""

import dataclasses
import math
import re
import tempfile
import textwrap
from collections import defaultdict
from pathlib import Path

import gguf
import mlx.core as mx
import numpy as np

from exo_cli.engine.core.models import gguf_names
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.families import FAMILIES, find_family
from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture
from exo_cli.engine.core.models.model_config import get_rope_parameters, get_text_fields, normalize_config
from exo_cli.engine.inference.mlx_lm_imports import build_model
from exo_cli.engine.store.gguf_reader import read_header
from tests.oracle import cases, gguf_cases

TEMPLATE = '''"""The GGUF mappings that tests/oracle/derive_gguf.py derives from its cases. Do not edit."""

from exo_cli.engine.core.models.gguf_architectures import GgufArchitecture

# fmt: off
DERIVED_ARCHITECTURES = (
{mappings})
MODEL_TYPES_BY_TENSOR = {{
{tensors}}}
"""By GGUF name, as in `Tensors`, and module path: the cases or model types that have this pair, separated by spaces."""
'''
EPSILONS = "layer_norm_eps layer_norm_epsilon mixer_rms_eps norm_eps norm_epsilon"
SYNONYMS = {
    "attention.head_count": "n_head",
    "attention.kv_lora_rank": "kv_lora_rank",
    "attention.layer_norm_epsilon": EPSILONS,
    "attention.layer_norm_rms_epsilon": EPSILONS,
    "attention.scale": "attention_multiplier",
    "attention.sliding_window": "sliding_window",
    "block_count": "n_layer",
    "context_length": "n_positions",
    "embedding_length": "n_embd",
    "embedding_scale": "embedding_multiplier",
    "expert_count": "moe_num_experts n_routed_experts num_experts num_local_experts",
    "expert_feed_forward_length": "moe_intermediate_size",
    ("expert_group_count", 1): "n_group",
    ("expert_group_used_count", 1): "topk_group",
    "expert_shared_count": "moe_num_shared_experts n_shared_experts num_shared_experts",
    "expert_shared_feed_forward_length": "shared_expert_intermediate_size shared_intermediate_size",
    "expert_used_count": "moe_k num_experts_per_tok",
    "expert_weights_scale": "moe_routed_scaling_factor route_scale routed_scaling_factor",
    "feed_forward_length": "n_inner",
    "final_logit_softcapping": "final_logit_softcapping",
    ("leading_dense_block_count", 0): "first_k_dense_replace moe_layer_start_index num_dense_layers",
    "logit_scale": "logit_scale logits_scaling output_multiplier",
    "residual_scale": "residual_multiplier",
    "rope.dimension_count": "qk_rope_head_dim",
    "shortconv.l_cache": "conv_L_cache",
    "ssm.conv_kernel": "conv_kernel mamba_d_conv",
    "ssm.group_count": "mamba_n_groups n_groups",
    "ssm.inner_size": "intermediate_size mamba_d_ssm",
    "ssm.state_size": "mamba_d_state state_size",
    "ssm.time_step_rank": "mamba_dt_rank mamba_n_heads num_heads time_step_rank",
}
"""By a metadata key and any default: the names that configs have for it, beyond those that `build_config` sets."""
SELECTORS = ("expert_gating_func", "interleave_moe_layer_step")
"""Numbers that select a computation, as every boolean does."""
LAYER_PARAMETER = re.compile(r"(.*?)\.(\d+)\.(.*)")
# An architecture that is newer than the package, and one with the same tensors.
STAND_INS = {"deepseek32": "glm-dsa"}
# mlx-lm keeps experts in other modules than transformers does.
EXPERT_TENSORS = re.compile(r"_exps$|^ffn_gate_inp$")


def list_stored_names(model_type):
    """Return the names of the language model's tensors in any variant of a type, as if they were in layer 0."""
    case_names = {model_type, find_family(model_type).name} & {*cases.list_architectures()}
    variants = (case for name in case_names for case in cases.load_cases(name).values())
    names = {name.replace("language_model.", "") for case in variants for name in case["tensors"]}
    return {re.sub(r"layers\.\d+", "layers.0", name).removesuffix(".weight") for name in names}


def invert_table(architecture):
    """Yield the GGUF name and module path of each tensor that the package knows."""
    ids = {name: member for member, name in gguf.MODEL_ARCH_NAMES.items()}
    table = gguf.get_tensor_name_map(ids[STAND_INS.get(architecture.name, architecture.name)], 1)
    prefixes = (f"{ARCHITECTURES[architecture.model_type].backbone_name}.", "lm_head")
    for name in list_stored_names(architecture.model_type):
        if name.startswith(prefixes) and (stem := table.get_name(name)):
            stem = stem.removeprefix("blk.0.")
            if not EXPERT_TENSORS.search(stem):
                yield stem, name.rpartition(".layers.0.")[2]


def strip_suffix(name):
    return name.removesuffix(".weight").removesuffix(".bias")


def undo_conversions(name, values, config):
    """Yield what a tensor may have been before the converter changed it, and the field that says so."""
    yield values, None
    if name == "ssm_a":
        yield np.log(-values), None
    if name.endswith("norm"):
        yield values - 1, "has_offset_norms"
    if name in ("attn_q", "attn_k"):
        head_dim = config.get("head_dim") or config["hidden_size"] // config["num_attention_heads"]
        yield values.reshape(len(values) // head_dim, head_dim // 2, 2, -1).swapaxes(1, 2), "has_interleaved_qk"


def is_multiple(values, parameter):
    """Return whether each row is a multiple of the parameter's. Converters fold a model's multipliers into rows."""
    if values.size != parameter.size:
        return False
    values = values.reshape(parameter.shape)
    if values.ndim != 2:
        return np.allclose(values, parameter, atol=1e-5)
    scales = np.linalg.norm(values, axis=1) / np.linalg.norm(parameter, axis=1)
    return np.allclose(values, parameter * scales[:, None], atol=1e-5)


def match_tensors(file, parameters, config, irregular):
    """Return the module of each tensor, and the fields of the mapping that the tensors decide."""
    fields, by_layer, matches = {}, defaultdict(dict), {}
    for name, value in parameters.items():
        layer, path = None, name
        if match := LAYER_PARAMETER.fullmatch(name):
            fields["layers_path"], layer, path = match.groups()
        by_layer[layer][path] = np.array(value)
    header, data = read_header(file), file.read_bytes()
    for tensor in header.tensors:
        layer, stem = re.fullmatch(r"(?:blk\.(\d+)\.)?(.*)", strip_suffix(tensor.name)).groups()
        if tensor.name.endswith(".bias"):
            fields["biases"] = tuple(sorted({*fields.get("biases", ()), stem}))
        if stem.startswith("rope_"):
            fields["rope_tensors"] = (*fields.get("rope_tensors", ()), tensor.name)
        elif stem in irregular:  # The record supplies its targets.
            fields.setdefault("tensors", {})[stem] = ()
        else:
            stored = np.frombuffer(data, np.float32, math.prod(tensor.shape), header.data_offset + tensor.offset)
            found = {
                strip_suffix(path): flag
                for values, flag in undo_conversions(stem, stored.reshape(tensor.shape), config)
                for path, parameter in by_layer[layer].items()
                if is_multiple(values, parameter)
            }
            # Two tensors of one layer may have the same values by chance.
            matches[stem] = {
                path: flag or found[path] for path, flag in matches.get(stem, found).items() if path in found
            }
    matches["token_embd"].pop("lm_head", None)
    unclear = {stem: found for stem, found in matches.items() if len(found) != 1}
    assert not unclear, f"the family's record must map these tensors: {unclear}"
    fields |= {flag: True for found in matches.values() for flag in found.values() if flag}
    return {stem: next(iter(found)) for stem, found in matches.items()}, fields


def match_settings(metadata, config, arguments):
    """Return the fields of the mapping that the metadata decides. `arguments` has mlx-lm's settings and defaults."""
    settings = {}
    for source, names in SYNONYMS.items():
        value = metadata.get(source if isinstance(source, str) else source[0])
        for name in names.split():
            if (
                value
                and not isinstance(value, tuple)
                and config.get(name)
                and math.isclose(value, config[name], rel_tol=1e-6)
            ):
                settings[name] = source
    generic = ("model_type", "tie_word_embeddings", "attention_bias", "mlp_bias")
    choices = sorted(key for key in arguments if isinstance(config.get(key), bool | str) and key not in generic)
    choices += [key for key in arguments if arguments[key] is dataclasses.MISSING and config.get(key, 0) is None]
    if config.get("hidden_act", "silu") != "silu":  # Our corrections of mlx-lm read this.
        choices.append("hidden_act")
    layer_types = sorted(set(config.get("layer_types") or ()), key=lambda kind: kind in ("attention", "full_attention"))
    return {
        "settings": settings,
        "constants": {key: config[key] for key in choices},
        "required": {key: value for key, value in metadata.items() if isinstance(value, bool) or key in SELECTORS},
        "per_layer_keys": tuple(key for key, value in metadata.items() if isinstance(value, tuple)),
        "layer_types": tuple(layer_types) if len(layer_types) == 2 else None,
        "has_dense_mlp": bool(metadata.get("feed_forward_length")),
        "has_partial_rope": get_rope_parameters(config).get("partial_rotary_factor", 1) != 1,
        "has_fixed_head_size": "head_dim" not in arguments,
    }


def derive_mapping(case, folder):
    """Return a case's mapping without its tensors, and the module of each tensor."""
    file, checkpoint = gguf_cases.write_gguf(folder, case), gguf_cases.load_expected(case)["checkpoint"]
    config, header = normalize_config(checkpoint["config"]), read_header(file).metadata
    name, model = header["general.architecture"], build_model(config)
    mapping = GgufArchitecture(name, config["model_type"], case=case)
    config = get_text_fields(config)
    shapes = {key: shape for key, shape in checkpoint["tensors"].items() if "vision" not in key}
    stored = {key: mx.array(gguf_cases.create_tensor(key, shape)) for key, shape in shapes.items()}
    irregular = {stem for record in find_family(mapping.model_type).gguf for stem in record.tensors}
    paths, fields = match_tensors(file, model.sanitize(stored), config, irregular)
    arguments = {
        field.name: field.default for field in dataclasses.fields(getattr(model, "args", None) or model.config)
    }
    if "tie_word_embeddings" in arguments:
        paths.setdefault("output", "lm_head")
    metadata = {key.removeprefix(f"{name}."): value for key, value in header.items() if key.startswith(f"{name}.")}
    return dataclasses.replace(mapping, **fields, **match_settings(metadata, config, arguments)), paths


def format_mapping(mapping):
    defaults = dataclasses.asdict(GgufArchitecture(mapping.name, mapping.model_type))
    fields = ", ".join(
        f"{key}={value!r}" for key, value in dataclasses.asdict(mapping).items() if value != defaults[key]
    )
    text = f"GgufArchitecture({mapping.name!r}, {mapping.model_type!r}, {fields}),".replace("'", '"').replace(
        ": ", ":~"
    )
    return textwrap.fill(text, 120, initial_indent=" " * 4, subsequent_indent=" " * 8).replace("~", " ") + "\n"


def render():
    mappings, owners = [], defaultdict(set)
    with tempfile.TemporaryDirectory() as folder:
        for case in gguf_cases.list_cases():
            if "checkpoint" in gguf_cases.load_expected(case):
                mapping, paths = derive_mapping(case, Path(folder))
                mappings.append(mapping)
                for pair in paths.items():
                    owners[pair].add(case)
    derived_names = {mapping.name for mapping in mappings}
    for record in (entry for family in FAMILIES for entry in family.gguf if entry.name not in derived_names):
        for pair in invert_table(record):
            owners[pair].add(record.model_type)
    rows = []
    for (stem, path), names in sorted(owners.items()):
        key, text = f'    ("{stem}", "{path}"):', " ".join(sorted(names))
        row = f'{key} "{text}",'
        if len(row) > 120:
            lines = textwrap.wrap(text, 108, drop_whitespace=False)
            row = key + "".join(f'\n        "{line}"' for line in lines) + ","
        rows.append(f"{row}\n")
    return TEMPLATE.format(mappings="".join(map(format_mapping, mappings)), tensors="".join(rows))


if __name__ == "__main__":
    Path(gguf_names.__file__).write_text(render())
