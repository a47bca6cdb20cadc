"""The modules that GGUF tensors become, unless a family's record says otherwise.

tests/oracle/generate_gguf_names.py writes this file from the table of the `gguf` package, which the node does not
import because it loads numpy.
"""

# fmt: off
MODEL_TYPES_BY_TENSOR = {
    ("attn_gate", "linear_attn.in_proj_z"): "qwen3_5 qwen3_5_moe",
    ("attn_k", "mixer.k_proj"): "nemotron_h",
    ("attn_k", "self_attn.k_proj"):
        "gemma2 gemma3_text gemma4_text glm4 glm4_moe gpt_oss granite granitemoe llama minimax_m2 ministral3 mixtral "
        "qwen2 qwen2_moe qwen3 qwen3_5 qwen3_5_moe qwen3_moe smollm3",
    ("attn_k_norm", "self_attn.k_norm"):
        "gemma3_text gemma4_text glm4_moe minimax_m2 qwen3 qwen3_5 qwen3_5_moe qwen3_moe",
    ("attn_kv_a_mqa", "self_attn.kv_a_proj_with_mqa"): "deepseek_v2 deepseek_v3 deepseek_v32 glm_moe_dsa",
    ("attn_kv_a_norm", "self_attn.kv_a_layernorm"): "deepseek_v2 deepseek_v3 deepseek_v32 glm_moe_dsa",
    ("attn_kv_b", "self_attn.kv_b_proj"): "deepseek_v2 deepseek_v3 deepseek_v32 glm_moe_dsa",
    ("attn_norm", "input_layernorm"):
        "deepseek_v2 deepseek_v3 deepseek_v32 gemma2 gemma3_text gemma4_text glm4 glm4_moe glm_moe_dsa gpt_oss "
        "granite granitemoe llama minimax_m2 ministral3 mixtral phi3 qwen2 qwen2_moe qwen3 qwen3_5 qwen3_5_moe "
        "qwen3_moe smollm3",
    ("attn_norm", "norm"): "nemotron_h",
    ("attn_output", "mixer.o_proj"): "nemotron_h",
    ("attn_output", "self_attn.o_proj"):
        "deepseek_v2 deepseek_v3 deepseek_v32 gemma2 gemma3_text gemma4_text glm4 glm4_moe glm_moe_dsa gpt_oss "
        "granite granitemoe llama minimax_m2 ministral3 mixtral phi3 qwen2 qwen2_moe qwen3 qwen3_5 qwen3_5_moe "
        "qwen3_moe smollm3",
    ("attn_q", "mixer.q_proj"): "nemotron_h",
    ("attn_q", "self_attn.q_proj"):
        "deepseek_v2 deepseek_v3 gemma2 gemma3_text gemma4_text glm4 glm4_moe gpt_oss granite granitemoe llama "
        "minimax_m2 ministral3 mixtral qwen2 qwen2_moe qwen3 qwen3_5 qwen3_5_moe qwen3_moe smollm3",
    ("attn_q_a", "self_attn.q_a_proj"): "deepseek_v2 deepseek_v3 deepseek_v32 glm_moe_dsa",
    ("attn_q_a_norm", "self_attn.q_a_layernorm"): "deepseek_v2 deepseek_v3 deepseek_v32 glm_moe_dsa",
    ("attn_q_b", "self_attn.q_b_proj"): "deepseek_v2 deepseek_v3 deepseek_v32 glm_moe_dsa",
    ("attn_q_norm", "self_attn.q_norm"):
        "gemma3_text gemma4_text glm4_moe minimax_m2 qwen3 qwen3_5 qwen3_5_moe qwen3_moe",
    ("attn_qkv", "linear_attn.in_proj_qkv"): "qwen3_5 qwen3_5_moe",
    ("attn_qkv", "self_attn.qkv_proj"): "phi3",
    ("attn_sinks", "self_attn.sinks"): "gpt_oss",
    ("attn_v", "mixer.v_proj"): "nemotron_h",
    ("attn_v", "self_attn.v_proj"):
        "gemma2 gemma3_text gemma4_text glm4 glm4_moe gpt_oss granite granitemoe llama minimax_m2 ministral3 mixtral "
        "qwen2 qwen2_moe qwen3 qwen3_5 qwen3_5_moe qwen3_moe smollm3",
    ("ffn_down", "mixer.down_proj"): "nemotron_h",
    ("ffn_down", "mlp.down_proj"):
        "deepseek_v2 deepseek_v3 deepseek_v32 gemma2 gemma3_text gemma4_text glm4 glm4_moe glm_moe_dsa granite llama "
        "ministral3 phi3 qwen2 qwen3 qwen3_5 smollm3",
    ("ffn_down_shexp", "mixer.shared_experts.down_proj"): "nemotron_h",
    ("ffn_down_shexp", "mlp.shared_expert.down_proj"): "qwen2_moe qwen3_5_moe",
    ("ffn_down_shexp", "mlp.shared_experts.down_proj"): "deepseek_v2 deepseek_v3 deepseek_v32 glm4_moe glm_moe_dsa",
    ("ffn_gate", "mlp.gate_proj"):
        "deepseek_v2 deepseek_v3 deepseek_v32 gemma2 gemma3_text gemma4_text glm4_moe glm_moe_dsa granite llama "
        "ministral3 qwen2 qwen3 qwen3_5 smollm3",
    ("ffn_gate_inp_shexp", "mlp.shared_expert_gate"): "qwen2_moe qwen3_5_moe",
    ("ffn_gate_shexp", "mlp.shared_expert.gate_proj"): "qwen2_moe qwen3_5_moe",
    ("ffn_gate_shexp", "mlp.shared_experts.gate_proj"): "deepseek_v2 deepseek_v3 deepseek_v32 glm4_moe glm_moe_dsa",
    ("ffn_norm", "post_attention_layernorm"):
        "deepseek_v2 deepseek_v3 deepseek_v32 glm4 glm_moe_dsa granite granitemoe llama minimax_m2 ministral3 mixtral"
        " phi3 qwen2 qwen2_moe qwen3 qwen3_moe smollm3",
    ("ffn_norm", "pre_feedforward_layernorm"): "gemma2 gemma3_text gemma4_text",
    ("ffn_up", "mixer.up_proj"): "nemotron_h",
    ("ffn_up", "mlp.gate_up_proj"): "glm4 phi3",
    ("ffn_up", "mlp.up_proj"):
        "deepseek_v2 deepseek_v3 deepseek_v32 gemma2 gemma3_text gemma4_text glm4_moe glm_moe_dsa granite llama "
        "ministral3 qwen2 qwen3 qwen3_5 smollm3",
    ("ffn_up_shexp", "mixer.shared_experts.up_proj"): "nemotron_h",
    ("ffn_up_shexp", "mlp.shared_expert.up_proj"): "qwen2_moe qwen3_5_moe",
    ("ffn_up_shexp", "mlp.shared_experts.up_proj"): "deepseek_v2 deepseek_v3 deepseek_v32 glm4_moe glm_moe_dsa",
    ("indexer.attn_k", "self_attn.indexer.wk"): "deepseek_v32 glm_moe_dsa",
    ("indexer.attn_q_b", "self_attn.indexer.wq_b"): "deepseek_v32 glm_moe_dsa",
    ("indexer.k_norm", "self_attn.indexer.k_norm"): "deepseek_v32 glm_moe_dsa",
    ("indexer.proj", "self_attn.indexer.weights_proj"): "deepseek_v32 glm_moe_dsa",
    ("inp_gate", "per_layer_input_gate"): "gemma4_text",
    ("layer_output_scale", "layer_scalar"): "gemma4_text",
    ("output", "lm_head"):
        "deepseek_v2 deepseek_v3 deepseek_v32 gemma3_text gemma4_text glm4 glm4_moe glm_moe_dsa gpt_oss granite "
        "granitemoe llama minimax_m2 ministral3 mixtral nemotron_h phi3 qwen2 qwen2_moe qwen3 qwen3_5 qwen3_5_moe "
        "qwen3_moe smollm3",
    ("output_norm", "backbone.norm_f"): "nemotron_h",
    ("output_norm", "model.norm"):
        "deepseek_v2 deepseek_v3 deepseek_v32 gemma2 gemma3_text gemma4_text glm4 glm4_moe glm_moe_dsa gpt_oss "
        "granite granitemoe llama minimax_m2 ministral3 mixtral phi3 qwen2 qwen2_moe qwen3 qwen3_5 qwen3_5_moe "
        "qwen3_moe smollm3",
    ("per_layer_model_proj", "model.per_layer_model_projection"): "gemma4_text",
    ("per_layer_proj_norm", "model.per_layer_projection_norm"): "gemma4_text",
    ("per_layer_token_embd", "model.embed_tokens_per_layer"): "gemma4_text",
    ("post_attention_norm", "post_attention_layernorm"):
        "gemma2 gemma3_text gemma4_text glm4_moe gpt_oss qwen3_5 qwen3_5_moe",
    ("post_attention_norm", "post_self_attn_layernorm"): "glm4",
    ("post_ffw_norm", "post_feedforward_layernorm"): "gemma2 gemma3_text gemma4_text",
    ("post_ffw_norm", "post_mlp_layernorm"): "glm4",
    ("post_ffw_norm_1", "post_feedforward_layernorm_1"): "gemma4_text",
    ("post_ffw_norm_2", "post_feedforward_layernorm_2"): "gemma4_text",
    ("post_norm", "post_per_layer_input_norm"): "gemma4_text",
    ("pre_ffw_norm_2", "pre_feedforward_layernorm_2"): "gemma4_text",
    ("proj", "per_layer_projection"): "gemma4_text",
    ("ssm_a", "linear_attn.A_log"): "qwen3_5 qwen3_5_moe",
    ("ssm_a", "mixer.A_log"): "nemotron_h",
    ("ssm_alpha", "linear_attn.in_proj_a"): "qwen3_5 qwen3_5_moe",
    ("ssm_beta", "linear_attn.in_proj_b"): "qwen3_5 qwen3_5_moe",
    ("ssm_conv1d", "linear_attn.conv1d"): "qwen3_5 qwen3_5_moe",
    ("ssm_conv1d", "mixer.conv1d"): "nemotron_h",
    ("ssm_d", "mixer.D"): "nemotron_h",
    ("ssm_in", "mixer.in_proj"): "nemotron_h",
    ("ssm_norm", "linear_attn.norm"): "qwen3_5 qwen3_5_moe",
    ("ssm_norm", "mixer.norm"): "nemotron_h",
    ("ssm_out", "linear_attn.out_proj"): "qwen3_5 qwen3_5_moe",
    ("ssm_out", "mixer.out_proj"): "nemotron_h",
    ("token_embd", "backbone.embeddings"): "nemotron_h",
    ("token_embd", "model.embed_tokens"):
        "deepseek_v2 deepseek_v3 deepseek_v32 gemma2 gemma3_text gemma4_text glm4 glm4_moe glm_moe_dsa gpt_oss "
        "granite granitemoe llama minimax_m2 ministral3 mixtral phi3 qwen2 qwen2_moe qwen3 qwen3_5 qwen3_5_moe "
        "qwen3_moe smollm3",
}
"""By GGUF name, as in `Tensors`, and module path: the model types that have this pair, separated by spaces."""
