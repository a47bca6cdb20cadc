"""Write the cases in tests/data/gguf. Imports nothing of exo.

Run `python -m tests.oracle.generate_gguf LLAMA_CPP_SOURCE [CASE...]` with torch, transformers, sentencepiece,
protobuf installed, and `make llama-server`.
"""

import copy
import io
import json
import logging
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

import sentencepiece
import torch
import transformers
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

from tests.oracle import cases, gguf_cases, recipes
from tests.oracle.generate import Architecture

VOCAB_SIZE = 640
SPECIAL_TOKENS = ["<|endoftext|>", "[gMASK]", "<|user|>", "<|observation|>"]
TEMPLATE = "{% for message in messages %}{{ message.content }}{% endfor %}"


class Recipe(NamedTuple):
    """`tokenizer` is the name of a pre-tokenizer, `spm` or `gemma4`. `settings` add to tests/oracle/recipes."""

    model_type: str
    tokenizer: str
    settings: dict
    options: tuple[str, ...] = ()


# Rows are whole quantization blocks.
SIZES = {"vocab_size": VOCAB_SIZE, "max_position_embeddings": 256, "intermediate_size": 96}
YARN = recipes.YARN | {"original_max_position_embeddings": 64, "beta_fast": 8.0}
EXPERTS = {"moe_intermediate_size": 32, "shared_expert_intermediate_size": 64}
# GGUF does not store these settings, so they have the values of the published models.
QWEN3_MOE = EXPERTS | {"norm_topk_prob": True, "rope_scaling": YARN}
GEMMA2 = {"query_pre_attn_scalar": 32, "head_dim": 32, "rope_theta": 10000.0}
GEMMA3 = {"sliding_window_pattern": 6, "num_hidden_layers": 6, "query_pre_attn_scalar": 32, "head_dim": 32}
LATENT = {"moe_intermediate_size": 32, "kv_lora_rank": 64, "qk_nope_head_dim": 32}
DEEPSEEK = LATENT | {"rope_scaling": YARN | {"mscale": 0.7, "mscale_all_dim": 0.7}, "n_shared_experts": 2}
MISTRAL_ROPE = YARN | {"rope_theta": 70.0, "mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.3}
MISTRAL_ROPE |= {"original_max_position_embeddings": 16, "beta_fast": 2.0}
MISTRAL4_ROPE = MISTRAL_ROPE | {"llama_4_scaling_beta": 0.1, "partial_rotary_factor": 0.2}
QWEN3_5 = {"linear_num_value_heads": 6, "mtp_num_hidden_layers": 1}
GEMMA4 = {"head_dim": 32, "global_head_dim": 64, "vocab_size_per_layer_input": VOCAB_SIZE, "moe_intermediate_size": 32}
GEMMA4_SHARED = {"attention_k_eq_v": False, "num_global_key_value_heads": 2, "use_double_wide_mlp": True}
GEMMA4_SHARED |= {"hidden_size_per_layer_input": 32, "num_hidden_layers": 7}
GEMMA4_SHARED |= {"layer_types": ["sliding_attention"] * 3 + ["sliding_attention", "full_attention"] * 2}
NEMOTRON = {"moe_intermediate_size": 32, "moe_shared_expert_intermediate_size": 64}
LONGROPE = {"type": "longrope", "short_factor": [1.0] * 6, "long_factor": [1.0, 1.5, 2.0, 4.0, 5.0, 7.0]}
FUSED = ("--fuse-qkv", "--fuse-gate-up-exps")
RECIPES = {
    "deepseek_v2": Recipe("deepseek_v2", "deepseek-llm", DEEPSEEK | {"q_lora_rank": None}),
    "deepseek_v3": Recipe("deepseek_v3", "deepseek-v3", DEEPSEEK),
    "deepseek_v32": Recipe("deepseek_v32", "deepseek-v3", DEEPSEEK),
    "gemma2": Recipe("gemma2", "spm", GEMMA2),
    "gemma3": Recipe("gemma3_text", "spm", GEMMA3),
    "gemma4_dense": Recipe("gemma4_unified", "gemma4", GEMMA4),
    "gemma4_moe": Recipe("gemma4", "gemma4", GEMMA4),
    "gemma4_shared": Recipe("gemma4_text", "gemma4", GEMMA4 | GEMMA4_SHARED),
    "glm4_moe": Recipe(
        "glm4_moe", "glm4", EXPERTS | {"use_qk_norm": True, "attention_bias": True, "num_nextn_predict_layers": 1}
    ),
    "glm4_moe_lite": Recipe(
        "glm4_moe_lite",
        "glm4",
        LATENT | {"rope_scaling": None, "first_k_dense_replace": 1, "num_nextn_predict_layers": 1},
    ),
    "glm_moe_dsa": Recipe("glm_moe_dsa", "glm4", LATENT | {"rope_scaling": None, "num_nextn_predict_layers": 1}),
    "glm_moe_dsa_shared": Recipe(
        "glm_moe_dsa", "glm4", LATENT | {"rope_scaling": None, "indexer_types": ["full", "shared", "shared", "full"]}
    ),
    "gpt_oss": Recipe("gpt_oss", "gpt-4o", {"rope_scaling": YARN | {"truncate": False}}),
    "granite": Recipe("granite", "refact", {"tie_word_embeddings": True}),
    "granitemoe": Recipe("granitemoe", "refact", {}),
    "internlm3": Recipe("internlm3", "spm", {}),
    "llama": Recipe("llama", "llama-bpe", {"rope_theta": 500000.0, "rope_scaling": None, "attention_bias": True}),
    "minimax_m2": Recipe("minimax_m2", "minimax-m2", {}),
    "ministral3": Recipe("ministral3", "tekken", {"rope_parameters": MISTRAL_ROPE, "sliding_window": None}),
    "mistral": Recipe("mistral", "spm", {"sliding_window": None, "head_dim": 32}),
    "mistral4": Recipe("mistral4", "tekken", LATENT | {"rope_parameters": MISTRAL4_ROPE, "n_group": 1}),
    "mixtral": Recipe("mixtral", "spm", {"sliding_window": None}),
    "nemotron_h_moe": Recipe("nemotron_h", "tekken", NEMOTRON | {"hybrid_override_pattern": "ME*M"}),
    "nemotron_h_latent": Recipe(
        "nemotron_h", "tekken", NEMOTRON | {"hybrid_override_pattern": "M*ME", "moe_latent_size": 32}
    ),
    "phi3": Recipe("phi3", "spm", {"rope_scaling": LONGROPE, "partial_rotary_factor": 0.75}),
    "phi4": Recipe("phi3", "dbrx", {"rope_scaling": None, "sliding_window": None}),
    "qwen2_fused": Recipe("qwen2", "deepseek-r1-qwen", {"rope_scaling": None}, FUSED),
    "qwen2_moe": Recipe("qwen2_moe", "qwen2", EXPERTS),
    "qwen3_5": Recipe("qwen3_5", "qwen35", QWEN3_5),
    "qwen3_5_moe": Recipe("qwen3_5_moe", "qwen35", QWEN3_5 | EXPERTS),
    "qwen3_5_moe_fused": Recipe("qwen3_5_moe", "qwen35", QWEN3_5 | EXPERTS, FUSED),
    "qwen3_moe": Recipe("qwen3_moe", "qwen2", QWEN3_MOE),
    "qwen3_next": Recipe("qwen3_next", "qwen2", EXPERTS | QWEN3_5),
    "smollm3": Recipe("smollm3", "smaug-bpe", {"no_rope_layer_interval": 4}),
    "solar_open": Recipe("solar_open", "solar-open", EXPERTS | {"rope_scaling": YARN, "partial_rotary_factor": 1.0}),
}
"""The cases of the mappings that family records spell out."""

MOE = {"moe_intermediate_size": 32}
LLAMA3 = recipes.LLAMA3 | {"original_max_position_embeddings": 8192, "low_freq_factor": 100.0}
LLAMA3 |= {"high_freq_factor": 900.0}
GRANITE4 = {"position_embedding_type": "nope", "shared_intermediate_size": 64, "tie_word_embeddings": True}
GRANITE4 |= {"layer_types": ["mamba", "attention"] * 2}
GRANITE4_DENSE = GRANITE4 | {"num_local_experts": 0, "num_experts_per_tok": 0, "shared_intermediate_size": 96}
PLAIN_YARN = YARN | {"beta_fast": 32.0, "beta_slow": 1.0}
MELLUM_ROPE = recipes.RECIPES["mellum"]["rope_parameters"] | {"full_attention": PLAIN_YARN | {"rope_theta": 70.0}}
LAGUNA = {"layer_types": ["full_attention"] + ["sliding_attention"] * 3, "num_attention_heads_per_layer": [4, 6, 6, 6]}
LAGUNA["rope_parameters"] = MELLUM_ROPE | {
    "full_attention": MELLUM_ROPE["full_attention"] | {"partial_rotary_factor": 0.5}
}
DERIVED_RECIPES = {
    "cohere": Recipe("cohere", "command-r", {}),
    "cohere2": Recipe("cohere2", "command-r", {"sliding_window_pattern": 4, "rotary_pct": 1.0}),
    "dots1": Recipe(
        "dots1",
        "qwen2",
        MOE | {"num_key_value_heads": 4, "sliding_window": None, "norm_topk_prob": True, "scoring_func": "sigmoid"},
    ),
    "ernie4_5": Recipe("ernie4_5", "spm", {"head_dim": 32}),
    "ernie4_5_moe": Recipe("ernie4_5_moe", "spm", MOE | {"intermediate_size": 128}),
    "exaone": Recipe("exaone", "exaone", {"rope_scaling": LLAMA3}),
    "exaone4": Recipe(
        "exaone4", "exaone4", {"rope_scaling": LLAMA3, "sliding_window": None, "layer_types": ["full_attention"] * 4}
    ),
    "exaone4_sliding": Recipe("exaone4", "exaone4", {"rope_scaling": LLAMA3}),
    "exaone_moe": Recipe("exaone_moe", "exaone-moe", MOE | {"scoring_func": "sigmoid", "head_dim": 32}),
    "falcon_h1": Recipe("falcon_h1", "falcon-h1", {"mamba_norm_before_gate": False, "head_dim": 32}),
    "falcon_mamba": Recipe(
        "falcon_mamba", "falcon", {"intermediate_size": 128, "state_size": 8, "mixer_rms_eps": 0.01}
    ),
    "gemma": Recipe("gemma", "spm", {"rope_theta": 10000.0, "head_dim": 32}),
    "glm4": Recipe("glm4", "glm4", {}),
    "glm4_unbiased": Recipe("glm4", "glm4", {"attention_bias": False}),
    "gpt2": Recipe("gpt2", "gpt-2", {"n_positions": 256, "n_ctx": 256}),
    "gpt_bigcode": Recipe("gpt_bigcode", "refact", {"n_positions": 256}),
    "gpt_neox": Recipe("gpt_neox", "olmo", {"intermediate_size": 256, "rotary_emb_base": 10000.0, "rotary_pct": 0.5}),
    "granitemoehybrid": Recipe("granitemoehybrid", "dbrx", GRANITE4),
    "granitemoehybrid_dense": Recipe("granitemoehybrid", "dbrx", GRANITE4_DENSE),
    "hunyuan_v1_dense": Recipe(
        "hunyuan_v1_dense", "hunyuan-dense", {"max_position_embeddings": 32768, "rope_theta": 10000.0}
    ),
    "jamba": Recipe("jamba", "spm", {}),
    "lfm2": Recipe("lfm2", "lfm2", {"block_ff_dim": 96}),
    "lfm2_moe": Recipe("lfm2_moe", "lfm2", MOE | {"routed_scaling_factor": 1.0}),
    "mamba": Recipe("mamba", "olmo", {"state_size": 8, "intermediate_size": 128}),
    "mamba2": Recipe("mamba2", "spm", {"intermediate_size": 128}),
    "mellum": Recipe("mellum", "mellum2", MOE | {"rope_parameters": MELLUM_ROPE}),
    "muse_glimmer": Recipe("muse_glimmer", "llama4", {"head_dim": 32, "final_logit_softcapping": 3.0}),
    "nemotron": Recipe("nemotron", "spm", {}),
    "olmo2": Recipe("olmo2", "dbrx", {}),
    "olmo3": Recipe("olmo3", "dbrx", {"rope_scaling": PLAIN_YARN | {"attention_factor": 1.138629436111989}}),
    "olmoe": Recipe("olmoe", "olmo", {"rms_norm_eps": 1e-5, "num_key_value_heads": 4}),
    "phi": Recipe("phi", "phi-2", {"intermediate_size": 256, "num_key_value_heads": 4, "rope_theta": 10000.0}),
    "qwen2": Recipe("qwen2", "qwen2", {"rope_scaling": YARN, "tie_word_embeddings": True}),
    "qwen3": Recipe("qwen3", "qwen2", {"rope_scaling": None, "head_dim": 32}),
    "seed_oss": Recipe("seed_oss", "seed-coder", {"head_dim": 32}),
    "stablelm": Recipe("stablelm", "stablelm2", {"rope_theta": 10000.0, "use_qkv_bias": True}),
    "starcoder2": Recipe("starcoder2", "starcoder", {"sliding_window": None}),
    "glm": Recipe("glm", "glm4", {"rms_norm_eps": 1e-5, "rope_theta": 10000.0, "seq_length": 256}),
    "afmoe": Recipe("afmoe", "afmoe", MOE | {"mup_enabled": True, "route_norm": True, "score_func": "sigmoid"}),
    "laguna": Recipe("laguna", "laguna", EXPERTS | LAGUNA),
}
"""These cases also describe their checkpoint, from which derive_gguf.py derives a mapping."""
OWN_VOCABULARY_TYPES = {"glm4", "qwen3", *(recipe.model_type for recipe in RECIPES.values())}
OWN_VOCABULARY_TYPES -= {"internlm3", "solar_open"}
"""The other types get the converter's plain vocabulary, because their own code may expect the published one."""
PUBLISHED_KEYS = {
    "exaone": {"architectures": ["ExaoneForCausalLM"], "activation_function": "silu"},
    "mistral4": {"architectures": ["Mistral3ForConditionalGeneration"]},
}
"""What the converter needs from a published config, and transformers does not save."""


def write_checkpoint(folder, recipe):
    """Save a model with seeded weights, and return it as transformers loads it."""
    architecture = Architecture(recipe.model_type, folder)
    settings = architecture.base_settings() | SIZES | recipe.settings
    config = transformers.AutoConfig.for_model(**copy.deepcopy(architecture.wrap(settings)))
    architecture.auto_class.from_config(config).save_pretrained(folder)
    file = folder / "model.safetensors"
    weights = {
        name: torch.from_numpy(gguf_cases.create_tensor(name, tuple(value.shape)))
        for name, value in load_file(file).items()
    }
    # transformers does not save multi-token prediction layers. A copy of the last layer stands in for one.
    last = f"layers.{recipes.SIZES['num_hidden_layers'] - 1}."
    for key, prefix in (("mtp_num_hidden_layers", "mtp.layers.0."), ("num_nextn_predict_layers", "model.layers.4.")):
        if settings.get(key):
            weights |= {prefix + name.split(last)[1]: weights[name].clone() for name in weights if last in name}
    save_file(weights, file, metadata={"format": "pt"})
    return architecture.auto_class.from_pretrained(folder, dtype=torch.float32, attn_implementation="eager")


def write_byte_level_tokenizer(folder):
    """Train without pre-tokenization. Merges then cross every boundary, so a wrong split changes the tokens."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=VOCAB_SIZE - 8,
        special_tokens=SPECIAL_TOKENS,
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        max_token_length=6,
        show_progress=False,
    )
    tokenizer.train_from_iterator([gguf_cases.TEXT], trainer)
    tokenizer.add_tokens(["<think>"])
    save_tokenizer(tokenizer, folder)


def save_tokenizer(tokenizer, folder):
    special = {"bos_token": "[gMASK]", "eos_token": "<|endoftext|>"}
    transformers.TokenizersBackend(tokenizer_object=tokenizer, chat_template=TEMPLATE, **special).save_pretrained(
        folder
    )


def write_gemma4_tokenizer(folder):
    """Train BPE on characters, and add a token for each byte. As in Gemma, no token joins a line break to text."""
    space = "\N{LOWER ONE EIGHTH BLOCK}"
    tokenizer = Tokenizer(models.BPE())
    tokenizer.normalizer = normalizers.Replace(" ", space)
    trainer = trainers.BpeTrainer(
        vocab_size=VOCAB_SIZE - 256, special_tokens=SPECIAL_TOKENS, max_token_length=6, show_progress=False
    )
    tokenizer.train_from_iterator([*gguf_cases.TEXT.split("\n"), "\n\n"], trainer)
    trained = json.loads(tokenizer.to_str())["model"]
    tokens = [*trained["vocab"], *(f"<0x{byte:02X}>" for byte in range(256))]
    tokens += [f"<unused{index}>" for index in range(VOCAB_SIZE - len(tokens))]
    ids = {token: index for index, token in enumerate(tokens)}
    tokenizer.model = models.BPE(ids, list(map(tuple, trained["merges"])), byte_fallback=True)
    tokenizer.decoder = decoders.Sequence([decoders.Replace(space, " "), decoders.ByteFallback(), decoders.Fuse()])
    save_tokenizer(tokenizer, folder)


def write_sentencepiece_tokenizer(folder):
    model = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(gguf_cases.TEXT.splitlines()),
        model_writer=model,
        model_type="bpe",
        vocab_size=VOCAB_SIZE,
        byte_fallback=True,
        normalization_rule_name="identity",
        remove_extra_whitespaces=False,
        allow_whitespace_only_pieces=True,
        control_symbols=["<|user|>"],
        minloglevel=2,
    )
    (folder / "tokenizer.model").write_bytes(model.getvalue())
    (folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": TEMPLATE}))


def convert(folder, recipe):
    """Run convert_hf_to_gguf.py. It recognizes only published vocabularies, so the pre-tokenizer is set here."""
    script, target = import_module("convert_hf_to_gguf"), folder / "model.gguf"
    base = import_module("conversion.base").TextModel
    base.get_vocab_base_pre = lambda *_: recipe.tokenizer
    # The override only demands `add_bos_token`, which transformers 5 does not save.
    import_module("conversion.deepseek").DeepseekV32Model.set_vocab = base.set_vocab
    # This one goes by the name of the tokenizer's class.
    plain_vocab = base._set_vocab_sentencepiece if recipe.tokenizer == "spm" else base._set_vocab_gpt2
    import_module("conversion.phi").Phi3MiniModel.set_vocab = plain_vocab
    sys.argv[1:] = [str(folder), "--outtype", "f32", "--outfile", str(target), "--model-name", "tiny", *recipe.options]
    model_base = import_module("conversion.base").ModelBase
    config = model_base.load_hparams(folder, False)
    # The converter reads these as they are published, and transformers saves them in another form.
    config |= {key: recipe.settings[key] for key in ("layer_types", "rotary_pct") if key in recipe.settings}
    config |= PUBLISHED_KEYS.get(recipe.model_type, {})
    (folder / "config.json").write_text(json.dumps(config))  # Some classes read the file themselves.
    converter = import_module("conversion").get_model_class(config["architectures"][0])
    originals = model_base.load_hparams, converter.set_vocab
    model_base.load_hparams = staticmethod(lambda *_, **__: copy.deepcopy(config))
    if recipe.model_type not in OWN_VOCABULARY_TYPES:
        converter.set_vocab = plain_vocab
    script.main()
    model_base.load_hparams, converter.set_vocab = staticmethod(originals[0]), originals[1]
    return target


@torch.no_grad()
def compute_expected(model, file, recipe):
    def forward(tokens):
        return model(input_ids=torch.tensor([tokens]), use_cache=False).logits[0]

    logits = forward(cases.TOKENS)[[end - 1 for end in cases.CHUNK_ENDS], : cases.N_LOGITS]
    llama_cpp = import_module("tests.oracle.llama_cpp_tokenizer")  # It needs the converter's gguf package.
    vocabulary = llama_cpp.read_vocabulary(file)
    text = gguf_cases.select_text(recipe.tokenizer)
    text_tokens = llama_cpp.tokenize(vocabulary, text, add_special=True)
    sequence, steps = llama_cpp.tokenize(vocabulary, gguf_cases.PROMPT, add_special=False), []
    for _ in range(3):
        logprobs, tokens = forward(sequence)[-1].log_softmax(-1).topk(5)
        steps.append(list(zip(tokens.tolist(), logprobs.tolist(), strict=True)))
        sequence.append(int(tokens[0]))
    return {"logits": logits.tolist(), "top_logprobs": steps, "text": text, "tokens": text_tokens}


def describe_checkpoint(folder):
    shapes = {name: list(value.shape) for name, value in load_file(folder / "model.safetensors").items()}
    return {"config": json.loads((folder / "config.json").read_text()), "tensors": shapes}


def main(source, *names):
    sys.path.insert(0, source)
    logging.disable(logging.WARNING)
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    gguf_cases.CONVERTER_CLASSES.write_text(" ".join(sorted(import_module("conversion").TEXT_MODEL_MAP)) + "\n")
    for name in names or RECIPES | DERIVED_RECIPES:
        recipe = (RECIPES | DERIVED_RECIPES)[name]
        with tempfile.TemporaryDirectory() as parent:
            folder = Path(parent, "tiny")
            model = write_checkpoint(folder, recipe)
            writers = {"spm": write_sentencepiece_tokenizer, "gemma4": write_gemma4_tokenizer}
            writers.get(recipe.tokenizer, write_byte_level_tokenizer)(folder)
            checkpoint = describe_checkpoint(folder)
            file = convert(folder, recipe)
            expected = compute_expected(model, file, recipe)
            if name in DERIVED_RECIPES:
                expected["checkpoint"] = checkpoint
            gguf_cases.save_case(name, file, expected)
        print(name, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
