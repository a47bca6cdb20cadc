"""The files and settings of a LoRA adapter, as PEFT or mlx-lm writes them.

The download and runner subprocesses import this module, so keep its imports light.
"""

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

ADAPTER_CONFIG = "adapter_config.json"
PEFT_WEIGHTS, MLX_WEIGHTS = "adapter_model.safetensors", "adapters.safetensors"
RANK_MULTIPLE = 16
"""Runners pad ranks to a multiple of this, as the CPU kernels require."""
# fmt: off
_KNOWN_PEFT_SETTINGS = frozenset({
    "peft_type", "peft_version", "base_model_name_or_path", "revision", "r", "rank_pattern", "lora_alpha",
    "alpha_pattern", "use_rslora", "init_lora_weights", "task_type",
    # These select the tensors to save, which are checked themselves.
    "target_modules", "target_parameters", "exclude_modules", "layers_to_transform", "layers_pattern",
    "modules_to_save", "bias", "lora_bias", "trainable_token_indices", "ensure_weight_tying",
    # These do not affect inference.
    "auto_mapping", "inference_mode", "lora_dropout", "eva_config", "megatron_core", "qalora_group_size",
    "runtime_config",
})
# fmt: on
_PLAIN_INITIALIZATIONS = (True, False, "gaussian", "eva", "orthogonal")
"""The others, such as PiSSA and LoftQ, also change the base weights."""


@dataclass(frozen=True, slots=True)
class AdapterConfig:
    """An adapter's base model (if it names one), ranks and scaling. mlx-lm's `alpha` is the scale itself."""

    is_peft: bool
    base_model: str | None
    ranks: tuple[int, ...]
    alpha: float
    rank_exponent: float = 0.0
    alpha_patterns: Mapping[re.Pattern[str], float] = field(default_factory=dict)

    def scale(self, module: str, rank: int) -> float:
        """Return the factor on a module's update `B @ A`. The first matching alpha pattern overrides `alpha`.

        The factor is `alpha / rank**rank_exponent`. The exponent is 1 for PEFT's LoRA, 0.5 for rsLoRA and 0 for mlx-lm.
        """
        # A pattern may name the module, such as "mlp.gate", or the module's parameter, such as "mlp.gate.weight".
        names = module, f"{module}.weight"
        alpha = self.alpha
        for pattern, module_alpha in self.alpha_patterns.items():
            if any(map(pattern.match, names)):
                alpha = module_alpha
                break
        return alpha / math.pow(rank, self.rank_exponent)


def is_adapter(names: Collection[str]) -> bool:
    """Return whether the files of a directory or repository are an adapter without its base weights."""
    return ADAPTER_CONFIG in names and not any(re.fullmatch(r"model.*\.safetensors.*|.*\.gguf", name) for name in names)


def select_adapter_weights(names: Collection[str]) -> str:
    """Return the name of an adapter's weight file, present or not."""
    return MLX_WEIGHTS if MLX_WEIGHTS in names and PEFT_WEIGHTS not in names else PEFT_WEIGHTS


def parse_adapter_config(config: Mapping[str, object]) -> AdapterConfig:
    """Parse an untrusted adapter_config.json. Raises ValueError, naming any setting that cannot be honored."""
    if "peft_type" in config:
        return _parse_peft_config(config)
    parameters = config.get("lora_parameters")
    if not isinstance(parameters, dict):
        raise ValueError(f"{ADAPTER_CONFIG} has neither peft_type (PEFT) nor lora_parameters (mlx-lm)")
    _require(config, "fine_tune_type", (None, "lora"))
    _require(config, "use_dora", (None, False))
    base_model = config.get("model")
    return AdapterConfig(
        is_peft=False,
        base_model=base_model if isinstance(base_model, str) and base_model else None,
        ranks=(_parse_rank(parameters.get("rank"), "rank"),),
        alpha=_parse_number(parameters.get("scale"), "scale"),
    )


def _parse_peft_config(config: Mapping[str, object]) -> AdapterConfig:
    """Parse a config that PEFT wrote. Only plain LoRA is accepted, so every unknown setting must be off."""
    _require(config, "peft_type", ("LORA",))
    _require(config, "task_type", (None, "CAUSAL_LM"))
    _require(config, "init_lora_weights", (None, *_PLAIN_INITIALIZATIONS))
    for key in sorted(config.keys() - _KNOWN_PEFT_SETTINGS):  # PEFT keeps adding variants.
        _require(config, key, (None, False, {}, []))

    # Both patterns map a regular expression for module names to a value that overrides the default.
    rank_pattern = config.get("rank_pattern") or {}
    alpha_pattern = config.get("alpha_pattern") or {}
    if not isinstance(rank_pattern, dict) or not isinstance(alpha_pattern, dict):
        raise ValueError(f"{ADAPTER_CONFIG}: rank_pattern and alpha_pattern must be objects")
    alpha_patterns = _compile_alpha_patterns(alpha_pattern)

    base_model = config.get("base_model_name_or_path")
    revision = config.get("revision")
    revision_suffix = f"@{revision}" if revision else ""
    default_rank = _parse_rank(config.get("r", 8), "r")
    module_ranks = [_parse_rank(rank, "rank_pattern") for rank in rank_pattern.values()]
    return AdapterConfig(
        is_peft=True,
        base_model=f"{base_model}{revision_suffix}" if base_model else None,
        ranks=(default_rank, *module_ranks),
        alpha=_parse_number(config.get("lora_alpha", 8), "lora_alpha"),
        rank_exponent=0.5 if config.get("use_rslora") else 1.0,  # rsLoRA divides alpha by the root of the rank.
        alpha_patterns=alpha_patterns,
    )


def _compile_alpha_patterns(alphas: Mapping[str, object]) -> dict[re.Pattern[str], float]:
    """Compile each key so that it matches a module's whole name, or its end after any dot."""
    try:
        return {re.compile(rf"(.*\.)?({key})$"): _parse_number(alpha, "alpha_pattern") for key, alpha in alphas.items()}
    except re.error as error:
        raise ValueError(f"{ADAPTER_CONFIG}: alpha_pattern has an invalid regular expression: {error}") from None


def _require(config: Mapping[str, object], key: str, allowed: tuple[object, ...]) -> None:
    if config.get(key) not in allowed:
        raise ValueError(f"{ADAPTER_CONFIG}: unsupported setting {key!a:.60} = {config.get(key)!a:.60}")


def _parse_number(value: object, key: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) < 1e9:
        raise ValueError(f"{ADAPTER_CONFIG}: {key} must be a number, got {value!a:.60}")
    return float(value)


def _parse_rank(value: object, key: str) -> int:
    if not isinstance(value, int) or not 1 <= value <= 1 << 20:
        raise ValueError(f"{ADAPTER_CONFIG}: {key} must be a positive integer, got {value!a:.60}")
    return value
