"""The stored logits of multi-token prediction heads, and their checkpoints. Imports neither torch nor MLX."""

from tests.oracle import cases

FILE = cases.DATA.with_name("mtp.json")
MODEL_TYPES = ("deepseek_v3", "deepseek_v32", "glm4_moe", "glm4_moe_lite")
"""transformers cannot run GLM-5's head, so test_mtp.py compares that with mlx-vlm's."""


def write_checkpoint(folder, model_type):
    """Write an architecture's base case with a head in the published layout: one more layer, like the last."""
    base = cases.load_cases(model_type)["base"]
    config, tensors = base["config"], base["tensors"]
    n_layers, size, vocab_size = (config[key] for key in ("num_hidden_layers", "hidden_size", "vocab_size"))
    last = f"model.layers.{n_layers - 1}."
    head = {name.removeprefix(last): shape for name, shape in tensors.items() if name.startswith(last)}
    head |= {f"{name}.weight": [size] for name in ("enorm", "hnorm", "shared_head.norm")}
    head |= {f"{name}.weight": [vocab_size, size] for name in ("embed_tokens", "shared_head.head")}
    head["eh_proj.weight"] = [size, 2 * size]
    tensors = tensors | {f"model.layers.{n_layers}.{name}": shape for name, shape in head.items()}
    return cases.write_checkpoint(folder, config | {"num_nextn_predict_layers": 1}, tensors)
