"""Write tests/data/adapters.json.gz: `python -m tests.oracle.generate_adapters`. Needs torch, transformers and peft."""

import gzip
import json
import tempfile
from pathlib import Path

import torch
import transformers
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors import safe_open

from tests.oracle import adapter_cases, cases

_ALL = {"target_modules": "all-linear"}
_EXPERTS = {"target_parameters": ["experts.gate_up_proj", "experts.down_proj"]}
_TIED = {"tie_word_embeddings": True}
RECIPES = {
    "llama": ("llama", {}, _ALL),
    "patterns": (
        "qwen2",
        {},
        _ALL | {"use_rslora": True, "rank_pattern": {"v_proj": 20}, "alpha_pattern": {r"1\.mlp\..*": 3, "v_proj": 9}},
    ),
    "embeddings": ("llama", {}, {"target_modules": ["embed_tokens", "lm_head", "k_proj"]}),
    "tied_embeddings": ("llama", _TIED, {"target_modules": ["embed_tokens", "lm_head"]}),
    "saved_modules": ("llama", {}, {"target_modules": ["v_proj"], "modules_to_save": ["embed_tokens", "lm_head"]}),
    "tied_saved_head": ("llama", _TIED, {"target_modules": ["v_proj"], "modules_to_save": ["lm_head"]}),
    "tied_saved_embedding": ("llama", _TIED, {"target_modules": ["v_proj"], "modules_to_save": ["embed_tokens"]}),
    **{name: (name, {}, _ALL) for name in ("qwen3", "gemma3_text", "phi3", "smollm3", "glm4_moe_lite")},
    **{
        name: (
            name,
            {},
            {"target_modules": r".*layers\.\d+\.(self_attn|linear_attn|mlp\.shared_experts?)\.\w*proj\w*"} | _EXPERTS,
        )
        for name in ("qwen3_moe", "deepseek_v3", "glm4_moe", "gpt_oss", "mixtral", "qwen3_5_moe", "qwen3_next")
    },
}
"""By case: the architecture, changes to its base config, and the adapter's settings."""


def create_case(folder, model_type, changes, settings):
    base = cases.load_cases(model_type)["base"]
    config = base["config"] | changes
    tensors = {name: shape for name, shape in base["tensors"].items() if not (changes and "lm_head" in name)}
    cases.write_checkpoint(folder / "base", config, tensors)
    auto_class = (
        transformers.AutoModelForImageTextToText if "text_config" in config else transformers.AutoModelForCausalLM
    )

    def load_base():
        return auto_class.from_pretrained(folder / "base", dtype=torch.float32, attn_implementation="eager")

    lora = LoraConfig(r=4, lora_alpha=6, task_type="CAUSAL_LM", **settings)
    get_peft_model(load_base(), lora).save_pretrained(
        folder / "adapter", save_embedding_layers="auto" if not changes else False
    )
    with safe_open(folder / "adapter" / "adapter_model.safetensors", "np") as file:
        shapes = {name: file.get_slice(name).get_shape() for name in list(file.keys())}
    saved = json.loads((folder / "adapter" / "adapter_config.json").read_text()) | {"base_model_name_or_path": "base"}
    case = {"base_config": config, "base_tensors": tensors, "config": saved, "tensors": shapes}
    adapter_cases.write_case(folder, case)
    logits = []
    for model in (load_base(), PeftModel.from_pretrained(load_base(), folder / "adapter")):
        with torch.no_grad():
            rows = model(input_ids=torch.tensor([cases.TOKENS]), use_cache=False).logits[0]
        logits.append(rows[[end - 1 for end in cases.CHUNK_ENDS], : cases.N_LOGITS].tolist())
    assert cases.relative_error(*logits) > 0.05, "the adapter has no effect"
    return case | {"logits": [[float(f"{value:.6g}") for value in row] for row in logits[1]]}


def main():
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    found = {}
    for name, recipe in RECIPES.items():
        with tempfile.TemporaryDirectory() as folder:
            found[name] = create_case(Path(folder), *recipe)
    adapter_cases.FILE.write_bytes(gzip.compress(json.dumps(found).encode(), mtime=0))


if __name__ == "__main__":
    main()
