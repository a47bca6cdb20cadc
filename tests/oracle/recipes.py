"""The settings of the tiny models, under the names that published checkpoints use."""

SIZES = {
    **dict.fromkeys(("hidden_size", "n_embd", "d_model", "vocab_size", "vocab_size_per_layer_input", "lru_width"), 64),
    **dict.fromkeys(("max_position_embeddings", "n_positions", "max_seq_len", "model_max_length"), 64),
    **dict.fromkeys(("num_hidden_layers", "n_layer", "n_layers", "num_attention_heads", "n_head", "n_heads"), 4),
    **dict.fromkeys(("intermediate_size", "intermediate_size_mlp", "dense_intermediate_size", "ffn_hidden_size"), 48),
    **dict.fromkeys(("moe_intermediate_size", "expert_ffn_hidden_size", "shared_intermediate_size"), 24),
    **dict.fromkeys(("shared_expert_intermediate_size", "moe_shared_expert_intermediate_size", "share_expert_dim"), 24),
    **dict.fromkeys(("num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts"), 4),
    **dict.fromkeys(("num_experts_per_tok", "num_experts_per_token", "moe_k", "moe_topk", "num_key_value_heads"), 2),
    **dict.fromkeys(("n_group", "num_expert_group", "topk_group", "n_shared_experts", "num_shared_experts"), 1),
    **dict.fromkeys(("first_k_dense_replace", "num_dense_layers"), 1),
    **dict.fromkeys(("head_dim", "qk_nope_head_dim", "v_head_dim", "kv_lora_rank", "index_head_dim"), 16),
    **dict.fromkeys(("linear_key_head_dim", "linear_value_head_dim", "linear_head_dim", "q_lora_rank"), 32),
    **dict.fromkeys(("state_size", "ssm_state_size", "mamba_d_state"), 32),
    **dict.fromkeys(("linear_num_key_heads", "linear_num_heads", "n_groups"), 2),
    **dict.fromkeys(("linear_num_value_heads", "time_step_rank", "mamba_dt_rank"), 4),
    **dict.fromkeys(("qk_rope_head_dim", "rotary_dim", "hidden_size_per_layer_input", "laurel_rank"), 8),
    **dict.fromkeys(("mamba_n_heads", "mamba_num_heads", "mamba_chunk_size", "chunk_size"), 8),
    **dict.fromkeys(("mamba_d_head", "mamba_head_dim", "index_n_heads"), 16),
    **dict.fromkeys(("pad_token_id", "bos_token_id", "eos_token_id"), 1),
    "num_nextn_predict_layers": 0,
}
"""Applied to every config that has the key."""

SETTINGS = {
    **dict.fromkeys(("rms_norm_eps", "layer_norm_eps", "layer_norm_epsilon", "norm_eps", "norm_epsilon"), 0.01),
    **dict.fromkeys(("sliding_window", "attention_window_size", "attention_chunk_size"), 6),
    **dict.fromkeys(("routed_scaling_factor", "moe_routed_scaling_factor", "moe_router_scaling_factor"), 1.7),
    **dict.fromkeys(("route_scale", "embedding_multiplier", "logits_scaling", "scale_emb", "qk_scale_factor"), 1.5),
    **dict.fromkeys(("attention_multiplier", "residual_multiplier", "logit_scale", "output_multiplier"), 0.4),
    **dict.fromkeys(("attention_in_multiplier", "attention_out_multiplier", "key_multiplier"), 0.8),
    **dict.fromkeys(("lm_head_multiplier", "ssm_in_multiplier", "ssm_out_multiplier", "scale_depth"), 0.7),
    "query_pre_attn_scalar": 9,
    "index_topk": 8,
    "rope_theta": 70.0,
}
"""Values that no architecture has as its default. Applied to every config that has the key."""

YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16, "beta_fast": 2.0, "beta_slow": 0.3}
LLAMA3 = {
    "rope_type": "llama3",
    "factor": 4.0,
    "original_max_position_embeddings": 16,
    "low_freq_factor": 0.5,
    "high_freq_factor": 2.0,
}
LINEAR = {"rope_type": "linear", "factor": 3.0}
ROPE_VARIANTS = {
    "none": {"rope_type": "default"},
    "linear": LINEAR,
    "llama3": LLAMA3,
    "yarn": YARN,
    "yarn-exact": YARN | {"truncate": False, "attention_factor": 1.3},
}
VARIANTS = {
    **dict.fromkeys(("hidden_act", "hidden_activation", "activation_function", "mlp_hidden_act"), "relu"),
    **dict.fromkeys(("attn_logit_softcapping", "final_logit_softcapping", "logits_soft_cap", "clip_qkv"), 0.8),
    **dict.fromkeys(("swiglu_limit", "swiglu_alpha", "moe_router_logit_softcapping", "partial_rotary_factor"), 0.75),
    "mamba_hidden_act": "relu",
    "use_bidirectional_attention": True,
    "head_dim": 32,
    "n_inner": 48,
    "q_lora_rank": None,
    "mlp_only_layers": [2],
    "mlp_layer_types": ["dense", "dense", "sparse", "sparse"],
    "no_rope_layers": [1, 0, 1, 1],
    "time_step_limit": [0.5, 0.8],
}
"""Each makes a variant of the configs that have the key. So does every boolean, and the reverse of `layer_types`."""

_SLIDING = ["sliding_attention", "sliding_attention", "sliding_attention", "full_attention"]
_HYBRID = ["linear_attention", "linear_attention", "linear_attention", "full_attention"]
_MLA = {"num_key_value_heads": 4, "head_dim": ...}
_DEEPSEEK = _MLA | {
    "n_routed_experts": 8,
    "n_group": 2,
    "rope_scaling": YARN | {"mscale": 0.9, "mscale_all_dim": 0.7},
}
_MISTRAL_YARN = YARN | {"rope_theta": 70.0, "mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.3}
_QWEN_WINDOW = {"max_window_layers": 2}
_MROPE = {"rope_scaling": {"rope_type": "default", "mrope_section": [2, 3, 3]}}
_GEMMA3 = {"sliding_window_pattern": 2, "rope_local_base_freq": 30.0, "rope_scaling": LINEAR}


def _per_layer_type(full=None, sliding=None):
    return {
        "rope_parameters": {
            "full_attention": {"rope_type": "default", "rope_theta": 70.0} | (full or {}),
            "sliding_attention": {"rope_type": "default", "rope_theta": 30.0} | (sliding or {}),
        },
        "layer_types": _SLIDING,
    }


_GEMMA4 = _per_layer_type({"rope_type": "proportional", "partial_rotary_factor": 0.5}) | {
    "global_head_dim": 32,
    "num_global_key_value_heads": 1,
    "attention_k_eq_v": True,
    "final_logit_softcapping": 3.0,
}
_GEMMA4_MOE = _GEMMA4 | {"top_k_experts": 2, "hidden_size_per_layer_input": 0}
_LONGROPE = {
    "type": "longrope",
    "short_factor": [1.0 + index / 10 for index in range(8)],
    "long_factor": [1.0 + index for index in range(8)],
}
_QWEN3_5 = {"partial_rotary_factor": 0.5, "full_attention_interval": 2}
_LLAMA4 = {"floor_scale": 4, "attn_scale": 0.3, "rope_scaling": LLAMA3}

RECIPES = {
    "afmoe": {"layer_types": _SLIDING},
    "apertus": {"rope_scaling": LLAMA3},
    "bailing_hybrid": _MLA | {"layer_group_size": 2, "linear_num_heads": ..., "head_dim": 32, "qk_rope_head_dim": 32},
    "cohere2": {"sliding_window_pattern": 2},
    "dbrx": {
        "attn_config": {"kv_n_heads": 2, "clip_qkv": 2.0, "rope_theta": 70.0},
        "ffn_config": {"hidden_size": 64, "ffn_hidden_size": 48, "moe_num_experts": 4, "moe_top_k": 2},
    },
    "deepseek_v2": _DEEPSEEK | {"topk_method": "group_limited_greedy"},
    "deepseek_v3": _DEEPSEEK,
    "deepseek_v32": _DEEPSEEK,
    "ernie4_5_moe": {"moe_layer_end_index": 3},
    "exaone4": {"rope_scaling": LLAMA3, "layer_types": _SLIDING},
    "exaone_moe": {"layer_types": _SLIDING, "is_moe_layer": [False, True, True, True]},
    "falcon_h1": {
        "attention_in_multiplier": ...,
        "mamba_rms_norm": True,
        "mamba_n_groups": 2,
        "mamba_d_ssm": 128,
        "mlp_multipliers": [0.7, 0.8],
        "ssm_multipliers": [0.5, 0.6, 0.7, 0.8, 0.9],
    },
    "falcon_mamba": {"intermediate_size": ..., "mixer_rms_eps": 0.02},
    "gemma2": {"attn_logit_softcapping": 2.0, "final_logit_softcapping": 3.0},
    "gemma3": _GEMMA3,
    "gemma3_text": _GEMMA3,
    "gemma3n": {
        "rope_local_base_freq": 30.0,
        "layer_types": ["sliding_attention", "full_attention"] * 2,
        "num_kv_shared_layers": 2,
        "activation_sparsity_pattern": [0.9, 0.0, 0.0, 0.0],
    },
    "gemma4": _GEMMA4_MOE | {"enable_moe_block": True},
    "gemma4_text": _GEMMA4
    | {"top_k_experts": 2, "num_kv_shared_layers": 2, "layer_types": ["sliding_attention", "full_attention"] * 2},
    "gemma4_unified": _GEMMA4,
    "glm4_moe_lite": _DEEPSEEK,
    "glm_moe_dsa": _DEEPSEEK,
    "gpt_neox": {"rope_theta": ..., "rotary_emb_base": 70.0, "rotary_pct": 0.5, "intermediate_size": 256},
    "gpt_oss": {"rope_scaling": YARN | {"truncate": False}},
    "granitemoehybrid": {"layer_types": ["mamba", "attention"] * 2, "position_embedding_type": "rope"},
    "hunyuan_v1_dense": {"rope_scaling": {"type": "dynamic", "alpha": 3.0, "factor": 1.0}},
    "jamba": {"attn_layer_offset": 1, "attn_layer_period": 2},
    "kimi_k25": _DEEPSEEK,
    "kimi_linear": _MLA | {"q_lora_rank": None, "layer_types": _HYBRID},
    "laguna": _per_layer_type(YARN | {"partial_rotary_factor": 0.5}),
    "lfm2": {"full_attn_idxs": [1, 3], "block_multiple_of": 16},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"] * 2},
    "llama": {"rope_scaling": LLAMA3},
    "llama4": _LLAMA4 | {"rms_norm_eps": 1e-6, "num_experts_per_tok": 1, "interleave_moe_layer_step": 2},
    "llama4_text": {"moe_layers": [], "attention_chunk_size": 64, "attn_temperature_tuning": False},
    "longcat_flash": _MLA | {"num_layers": 2, "zero_expert_num": 2, "head_dim": 8, "qk_head_dim": 24},
    "mamba": {"intermediate_size": ...},
    "mamba2": {"num_heads": 8},
    "mellum": _per_layer_type(YARN),
    "mimo_v2_flash": _per_layer_type(*[{"partial_rotary_factor": 0.5}] * 2) | {"layer_types": ...},
    "minicpm3": _MLA | {"dim_model_base": 32},
    "minimax_m3_vl": {"partial_rotary_factor": 0.5, "layer_types": ["full_attention"] * 4},
    "minimax_m2": {"rotary_dim": 8},
    "ministral3": {"rope_parameters": _MISTRAL_YARN},
    "mistral4": _DEEPSEEK | {"rope_scaling": ..., "rope_parameters": _MISTRAL_YARN | {"partial_rotary_factor": 1 / 3}},
    "nanochat": {"rms_norm_eps": 1e-5},
    "nemotron_h": {"hybrid_override_pattern": "ME*-"},
    # From an older config, transformers gives the sliding layers its default base.
    "olmo3": {"rope_theta": 500000.0, "rope_scaling": YARN | {"attention_factor": 1.2}},
    "phi3": {"rope_scaling": _LONGROPE, "original_max_position_embeddings": 8},
    "phimoe": {"attention_bias": True, "lm_head_bias": True, "router_jitter_noise": 0.2},
    "qwen2": _QWEN_WINDOW | {"rope_scaling": YARN},
    "qwen2_5_vl": _QWEN_WINDOW | _MROPE,
    "qwen2_moe": _QWEN_WINDOW,
    "qwen2_vl": _QWEN_WINDOW | _MROPE,
    "qwen3": _QWEN_WINDOW | {"rope_scaling": YARN},
    "qwen3_5": _QWEN3_5,
    "qwen3_5_moe": _QWEN3_5,
    "qwen3_moe": {"rope_scaling": YARN},
    "qwen3_next": _QWEN3_5,
    "qwen3_vl": _MROPE,
    "qwen3_vl_moe": _MROPE,
    "recurrent_gemma": {"num_key_value_heads": 1},
    "solar_open": {"rope_scaling": YARN},
    "smollm3": {"no_rope_layer_interval": 2},
}
"""What an architecture needs beyond `SIZES` and `SETTINGS`. `...` leaves a key to transformers."""

_QWEN4_EXP = {
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 70.0,
        "partial_rotary_factor": 0.5,
        "mrope_section": [2, 1, 1],
        "mrope_interleaved": True,
    },
    "layer_types": ["linear_attention", "full_attention"] * 2,
    "output_gate_type": "sigmoid",
    "hc_lowrank": 16,
    "indexer_n_heads": 16,
    "indexer_kv_heads": 1,
    "indexer_head_dim": 16,
    "indexer_budget": 8,
    "indexer_compress_ratio": 2,
    "ple_layer_ids": [3],
    "heads_per_ngram": 2,
    "ngram_vocab_size_base": 31,
    "make_ngram_vocab_size_divisible_by": 8,
    "split_ngram_parts": 2,
}
RECIPES |= {
    "by_rule/gemma3n_text": RECIPES["gemma3n"],
    "by_rule/gemma4_unified_text": RECIPES["gemma4_unified"],
    "by_rule/llama4_text": _LLAMA4 | {"num_experts_per_tok": 1, "interleave_moe_layer_step": 2},
    "by_rule/minimax_m3_vl_text": RECIPES["minimax_m3_vl"]
    | {"layer_types": ["full_attention", "minimax_m3_sparse"] * 2, "index_block_size": 2, "index_topk_blocks": 3}
    | {"index_n_heads": 2},
    "by_rule/qwen3_5_moe_text": _QWEN3_5,
    "by_rule/qwen3_5_text": _QWEN3_5,
    "by_rule/qwen4_exp": _QWEN4_EXP,
    "by_rule/qwen4_exp_text": _QWEN4_EXP,
    # The published config has these keys, all of which transformers replaces when it saves.
    "by_rule/step3p7": {
        "layer_types": ["full_attention", "sliding_attention"] * 2,
        "moe_layers_enum": "1,2,3",
        "num_attention_groups": 2,
        "moe_num_experts": 4,
        "moe_top_k": 2,
        "attention_other_setting": {"num_attention_heads": 6, "num_attention_groups": 2},
        "rope_theta": [70.0, 30.0] * 2,
        "partial_rotary_factors": [0.5, 1.0] * 2,
        "rope_scaling": LLAMA3,
        "yarn_only_types": ["full_attention"],
        "use_head_wise_attn_gate": True,
        "swiglu_limits": [0.0, 0.0, 0.5, 0.5],
        "swiglu_limits_shared": [0.0, 0.0, 0.0, 0.7],
        "query_pre_attn_scalar": ...,
    },
}

OLDER_KEYS = {
    **{name: {"first_k_dense_replace": 1} for name in ("glm4_moe_lite", "kimi_linear")},
    "mimo_v2_flash": {
        "hybrid_layer_pattern": [0, 1, 1, 1],
        "moe_layer_freq": [0, 1, 1, 1],
        "partial_rotary_factor": 0.5,
        "sliding_window_size": 5,
        "swa_num_key_value_heads": 4,
    },
}
"""Keys of published configs that transformers never writes."""

EXTRA_VARIANTS = {
    "glm_moe_dsa": {"indexer_types": ["full", "shared", "full", "shared"]},
    "falcon_h1": {"attention_in_multiplier": 0.8, "mamba_norm_before_gate": False},
    "olmo3": {"rope_theta": 70.0},
    "mistral": {"sliding_window": None},
}

ENCODER_SIZES = {
    **dict.fromkeys(("num_hidden_layers", "depth", "conf_num_hidden_layers"), 1),
    **dict.fromkeys(("hidden_size", "embed_dim", "intermediate_size", "mm_embed_dim", "output_proj_dims"), 32),
    **dict.fromkeys(("projector_input_dim", "projector_output_dim", "vision_output_dim", "projection_hidden_size"), 32),
    **dict.fromkeys(("out_hidden_size", "projector_hidden_size", "merged_hidden_size"), 64),
    **dict.fromkeys(("num_attention_heads", "num_key_value_heads", "num_heads", "patch_size"), 2),
    **dict.fromkeys(("head_dim", "image_size", "num_position_embeddings", "position_embedding_size"), 16),
    "deepstack_visual_indexes": [0],
}
"""For the image and audio encoders, which the checkpoint contains but the cases do not run."""
