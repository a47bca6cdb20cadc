"""A tiny checkpoint for every `model_type` that mlx-lm loads, and for those that run on mlx-vlm's language models.

Where tests/oracle has a case, the checkpoint is the one that transformers wrote. The flagships come with all the
features through which their layers share state. `_FIELDS` has only those, and types that no other table has: a family
with a config in `tiny_architectures` or a case in the oracle needs no row here.
"""

import re
import zlib
from importlib.util import find_spec
from pathlib import Path

from tests.engine.inference.tiny_models import CONFIGS as BASELINE_CONFIGS
from tests.engine.inference.tiny_models import write_tokenizer
from tests.oracle import cases
from tests.support.checkpoints import write_checkpoint
from tests.support.tiny_architectures import ALL_CONFIGS

_DENSE = {
    **{key: value for key, value in ALL_CONFIGS["qwen3_moe"].items() if not re.search("expert|moe|model_type", key)},
    "num_hidden_layers": 6,
    "head_dim": 16,
}
_MOE = {
    **_DENSE,
    **dict.fromkeys(("num_experts", "n_routed_experts", "num_local_experts"), 4),
    **dict.fromkeys(("num_shared_experts", "n_shared_experts", "first_k_dense_replace", "n_group", "topk_group"), 1),
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 32,
}
_MLA = {
    **_MOE,
    **dict.fromkeys(("kv_lora_rank", "q_lora_rank", "qk_nope_head_dim", "v_head_dim"), 32),
    "qk_rope_head_dim": 16,
    "num_key_value_heads": 4,
}
_SLIDING = {"sliding_window": 16, "layer_types": ["sliding_attention", "full_attention"] * 3}
_INDEXER = {"index_n_heads": 16, "index_head_dim": 32, "index_topk": 8}
_DEEPSEEK_V4 = {
    **_MOE,
    **_INDEXER,
    **dict.fromkeys(("head_dim", "q_lora_rank", "o_lora_rank"), 32),
    **dict.fromkeys(("o_groups", "hc_sinkhorn_iters"), 2),
    "qk_rope_head_dim": 16,
    "sliding_window": 16,
}
_DEEPSEEK_V41 = {
    **_DEEPSEEK_V4,
    "num_hidden_layers": 8,
    "compress_ratios": [0, 0, 2, 2, 1, 1, 1, 1],
    "kv_source_layer_ids": [2, 4],
    "index_source_layer_ids": [2, 4, 6],
    "candidate_source_layer_id": 4,
    "candidate_topk_blocks": 4,
    "candidate_block_size": 4,
}
_GEMMA4_E4B = ALL_CONFIGS["gemma4_shared_kv"]["text_config"] | _SLIDING
_QWEN4 = {
    **ALL_CONFIGS["qwen3_5"]["text_config"],
    "hc_lowrank": 16,
    "indexer_n_heads": 4,
    "indexer_head_dim": 32,
    "indexer_budget": 8,
    "model_type": "qwen4_text",
}
_QWEN4_MOE = {
    **_QWEN4,
    **dict.fromkeys(("moe_intermediate_size", "shared_expert_intermediate_size"), 32),
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "model_type": "qwen4_moe_text",
}
_MISTRAL5 = {
    "model_type": "mistral5", "hidden_size": 64, "intermediate_size": 64, "vocab_size": 256, "head_dim": 32,
    "num_attention_heads": 2, "num_key_value_heads": 1, "hybrid_layer_pattern": "M-M*EME*EM-", "num_residuals": 3,
    "max_forget": 0.1, "dsa": {"n_heads": 2, "head_dim": 32, "topk": 8, "norm_eps": 1e-6},
    "gdp": {
        "n_qk_heads": 2, "n_v_heads": 2, "qk_head_dim": 32, "v_head_dim": 32, "num_householder": 3,
        "conv_kernel_size": 4, "decay": {"lower_bound": None},
    },
    "moe": {
        "num_experts": 4, "num_experts_per_tok": 2, "expert_hidden_dim": 64, "expert_latent_dim": 32,
        "routed_scale": 3.16, "router_bias_space": "score",
    },
}  # fmt: skip
_TINY_PIXTRAL = {"num_hidden_layers": 1, "hidden_size": 64, "intermediate_size": 32, "num_attention_heads": 1}
_TINY_VISION = {"depth": 1, "hidden_size": 32, "intermediate_size": 32, "num_heads": 2, "out_hidden_size": 64}
_NAS_BLOCK = {"attention": {"n_heads_in_group": 2}, "ffn": {"ffn_mult": 1.0}}
_PHIXTRAL = {"num_vocab": 256, "model_dim": 64, "num_heads": 4, "num_layers": 6, "rotary_dim": 8, "vocab_size": 256}


def _load_oracle_config(model_type):
    return cases.load_cases(model_type)["base"]["config"]


_FIELDS = {
    "Klear": _MOE | {"decoder_sparse_step": 1},
    "afm7": {
        "vocab_size": 256,
        "hidden_dim": 64,
        "num_layers": 6,
        "num_kv_reuse_layers": 2,
        "num_heads": 4,
        "num_kv_heads": 2,
    },
    "baichuan_m1": _DENSE | {"sliding_window": 16, "sliding_window_layers": [1, 3, 5], "conv_window": 2},
    "bailing_moe": _MOE,
    "bailing_moe_linear": _MOE | {"layer_group_size": 2, "group_norm_size": 2},
    "bailing_moe_v3": _MLA | {"layer_group_size": 2, "moe_shared_expert_intermediate_size": 32, "head_dim": 32},
    "bitnet": _DENSE,
    "deepseek": _MOE,
    "deepseek_v41": {"text_config": _DEEPSEEK_V41 | {"model_type": "deepseek_v41_text"}},
    "deepseek_v41_text": _DEEPSEEK_V41,
    "gear": _DENSE | _SLIDING | {"layer_types": ["conv_mixer", "sliding_attention", "full_attention"] * 2},
    "gemma3n": {
        "text_config": _load_oracle_config("gemma3n")["text_config"]
        | _SLIDING
        | {"num_hidden_layers": 6, "intermediate_size": [48] * 6, "activation_sparsity_pattern": [0.9] + [0.0] * 5}
    },
    "gemma4": {"text_config": _GEMMA4_E4B},
    "gemma4_text": _GEMMA4_E4B,
    "gemma4_unified": {"text_config": _GEMMA4_E4B | {"hidden_size_per_layer_input": 0}},
    "glm_moe_dsa": ALL_CONFIGS["glm_moe_dsa"] | {"num_hidden_layers": 6, "indexer_types": ["full", "shared"] * 3},
    "hunyuan": _MOE
    | {"moe_topk": 2, "num_shared_expert": 1, "use_mixed_mlp_moe": True, "use_qk_norm": True, "use_cla": True}
    | {"cla_share_factor": 2, "rope_scaling": {"alpha": 1000.0, "factor": 1.0, "type": "dynamic"}},
    "internlm2": _DENSE,
    "iquestloopcoder": _DENSE,
    "joyai_llm_flash": ALL_CONFIGS["deepseek_v3"],
    "kimi_k3": {
        "text_config": _MLA
        | {"model_type": "kimi_linear", "attn_res_block_size": 2, "num_experts_per_token": 2}
        | {"hidden_act": "situ", "activation_situ_beta": 4.0, "activation_situ_linear_beta": 25.0}
        | {
            "linear_attn_config": {
                "kda_layers": [1, 2, 4, 5],
                "num_heads": 2,
                "head_dim": 32,
                "short_conv_kernel_size": 4,
            }
        }
    },
    "kimi_vl": {"text_config": _MLA},
    "lfm2-vl": {"text_config": _load_oracle_config("lfm2")},
    "lille-130m": {
        "block_size": 512,
        "layer_norm_eps": 1e-5,
        "n_embd": 64,
        "n_head": 4,
        "n_kv_heads": 2,
        "n_layer": 6,
        "rope_theta": 10000.0,
        "vocab_size": 256,
    },
    "longcat_flash": _load_oracle_config("longcat_flash") | {"num_layers": 4},
    "longcat_flash_ngram": _load_oracle_config("longcat_flash")
    | {"ngram_vocab_size_ratio": 2, "emb_neighbor_num": 3, "emb_split_num": 2, "num_layers": 4}
    | {"mla_scale_q_lora": True, "mla_scale_kv_lora": True},
    "minicpm": _DENSE | {"dim_model_base": 32, "scale_depth": 1.4, "scale_emb": 12},
    "minimax": ALL_CONFIGS["minimax_m2"],
    "minimax_m3_vl": {
        "text_config": _load_oracle_config("minimax_m3_vl")["text_config"]
        | {"vocab_size": 256, "intermediate_size": 32}
    },
    "muse_spark": {
        "text_config": _MOE
        | _SLIDING
        | {"post_norm_eps": 1e-5, "rope_parameters": {"rope_theta": 1e4}, "layer_rope_theta": [1e4] * 6}
        | {"final_logit_softcapping": 20.0, "output_multiplier": 1.0, "moe_hidden_size": 32, "num_shared_experts": 0}
    },
    "nanbeige": _DENSE,
    "nemotron-nas": _DENSE
    | {"block_configs": [_NAS_BLOCK, _NAS_BLOCK | {"attention": {"no_op": True}}, _NAS_BLOCK] * 2},
    "openelm": {
        "head_dim": 16,
        "num_transformer_layers": 6,
        "model_dim": 64,
        "vocab_size": 256,
        "ffn_dim_divisor": 32,
        "num_query_heads": [2, 4] * 3,
        "num_kv_heads": [1, 2] * 3,
        "ffn_multipliers": [1.0, 2.0] * 3,
    },
    "phi-msft": _PHIXTRAL,
    "phi3small": _DENSE
    | {"dense_attention_every_n_layers": 2, "ff_intermediate_size": 128, "gegelu_limit": 20.0}
    | {"layer_norm_epsilon": 1e-5, "vocab_size": 100352},
    "phixtral": _PHIXTRAL,
    "pixtral": {"text_config": _DENSE | {"model_type": "mistral"}},
    "plamo": _DENSE | {"n_shared_head": 2},
    "plamo2": _DENSE | {"hidden_size_per_head": 32, "mamba_num_heads": 4, "mamba_d_state": 32},
    "plamo3": _DENSE | {"window_size": 16, "sliding_window_pattern": 2},
    "prism_hadamard_qwen35": ALL_CONFIGS["qwen3_5"]
    | {"tensor_namespace": "mlx-vlm-qwen3_5", "quantization": {"bits": 2, "group_size": 128, "mode": "affine"}}
    | {"modules": [{"path": "model.layers.2.mlp.down_proj", "embedding": False, "dtype": "float16", "block": 0}]},
    "qwen": _DENSE | {"kv_channels": 16, "num_key_value_heads": 4},
    "rwkv7": _DENSE
    | dict.fromkeys(("a_low_rank_dim", "v_low_rank_dim", "gate_low_rank_dim", "decay_low_rank_dim"), 8)
    | {"norm_eps": 1e-5, "head_dim": 32},
    "spark2_5": _DENSE
    | _SLIDING
    | {
        "rope_parameters": {kind: {"rope_theta": 1e4, "partial_rotary_factor": 1.0} for kind in _SLIDING["layer_types"]}
    },
    "talkie": _DENSE,
    "telechat3": _DENSE,
    "xverse": _DENSE,
    "youtu_llm": _MLA,
    # Only in mlx-vlm:
    "deepseek_v4": _DEEPSEEK_V4 | {"compress_ratios": [0, 4, 128, 4, 128, 0], "num_key_value_heads": 1},
    "glm5_next": {
        "text_config": _MLA
        | _INDEXER
        | {"qk_rope_head_dim": 0, "qk_head_dim": 32, "linear_head_dim": 32, "linear_num_heads": 2, "index_kpool": 2}
        | {"model_type": "glm5_next_text", "hc_sinkhorn_iters": 2, "num_hidden_layers": 8},
        "vision_config": _TINY_VISION,
    },
    "mistral5": {"text_config": _MISTRAL5, "vision_config": _TINY_PIXTRAL},
    "qwen4": {"text_config": _QWEN4, "vision_config": _TINY_VISION},
    "qwen4_moe": {"text_config": _QWEN4_MOE, "vision_config": _TINY_VISION},
}
CONFIGS = {name: {**fields, "model_type": name} for name, fields in (BASELINE_CONFIGS | ALL_CONFIGS | _FIELDS).items()}


def list_mlx_lm_types():
    """Return mlx-lm's model modules and the names that it maps to them, without importing any."""
    root = Path(find_spec("mlx_lm").submodule_search_locations[0])
    defines_model = re.compile(r"^(class|from .* import) Model\b", re.MULTILINE).search
    modules = [file.stem for file in root.glob("models/*.py") if defines_model(file.read_text())]
    remapping = re.search(r"^MODEL_REMAPPING = \{(.*?)\}", (root / "utils.py").read_text(), re.MULTILINE | re.DOTALL)[1]
    return sorted({*modules, *re.findall(r'"([^"]+)":', remapping)})


def write_split_case(folder, model_type):
    """Write the checkpoint of a `model_type`. Noise on every weight makes each layer affect the logits."""
    import mlx.core as mx
    from mlx.utils import tree_flatten

    from exo_cli.engine.inference.mlx_lm_imports import build_model

    if model_type not in _FIELDS and model_type in cases.list_architectures():
        case = cases.load_cases(model_type)["base"]
        if model_type != "kimi_k25":  # transformers renames its layers.
            write_tokenizer(cases.write_checkpoint(folder, case["config"], case["tensors"]))
            return folder
    config = CONFIGS[model_type]
    mx.random.seed(zlib.crc32(model_type.encode()))
    weights = {
        name: value + 0.1 * mx.random.normal(value.shape) if mx.issubdtype(value.dtype, mx.floating) else value
        for name, value in tree_flatten(build_model(config).parameters())
    }
    return write_checkpoint(folder, config, weights)


def quantize_model(folder):
    """Convert a checkpoint in place to 4 bits and bfloat16, as mlx-lm's converter would."""
    import mlx.core as mx
    from mlx.utils import tree_flatten

    from exo_cli.engine.inference.mlx.loading import loader
    from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full

    model, config = loader.load_with_mlx_lm(loader.open_model_directory(folder, folder))
    model.set_dtype(mx.bfloat16)
    model, config = import_mlx_lm_full("utils").quantize_model(model, config, 32, 4)
    mx.eval(weights := dict(tree_flatten(model.parameters())))
    assert any(name.endswith(".scales") for name in weights)
    return write_checkpoint(folder, config, weights)
