"""Write the cases in tests/data/oracle with transformers: `make oracle`. Needs torch, and imports nothing of exo."""

import copy
import json
import sys
import tempfile
import traceback
from pathlib import Path
from types import SimpleNamespace

import torch
import transformers
from safetensors import safe_open
from transformers import CONFIG_MAPPING, AutoConfig, AutoModel, AutoModelForCausalLM, AutoModelForImageTextToText
from transformers.models.gemma3n import modeling_gemma3n

from tests.oracle import cases, recipes

_MIN_EFFECT = 10 * cases.TOLERANCE
_DERIVED_KEYS = ("rope_parameters", "layer_types", "mlp_layer_types", "per_layer_config", "layers_block_type")
_INERT_FLAGS = (
    "rescale_prenorm_residual",
    "use_cache",
    "output_router_logits",
    "use_mamba_kernels",
    "use_mambapy",
    "use_associative_scan",
)


def _to_json(config):
    return json.loads(config.to_json_string())


def _text(config):
    return config.get("text_config", config)


def _pick(table, config):
    return {key: value for key, value in table.items() if key in config}


def _describe_tensor(file, name):
    stored = file.get_slice(name)
    return {"values": file.get_tensor(name).tolist()} if stored.get_dtype() == "I64" else stored.get_shape()


class Architecture:
    """Builds and runs tiny models of one `model_type`. `settings` are always those of the language model."""

    def __init__(self, name, folder):
        self.model_type = model_type = name.removeprefix(cases.BY_RULE)
        self.recipe, self.folder = recipes.RECIPES.get(name, {}), folder
        self.defaults = _to_json(CONFIG_MAPPING[model_type]())
        is_multimodal = "text_config" in self.defaults or model_type == "mistral4"
        self.auto_class = AutoModelForImageTextToText if is_multimodal else AutoModelForCausalLM
        self._saved_tensors = {}

    def base_settings(self):
        text, recipe = _text(self.defaults), self.recipe
        keys = {*text, *["rope_theta"] * ("rope_parameters" in text and "rope_parameters" not in recipe)}
        settings = _pick(recipes.SIZES | recipes.SETTINGS, keys) | recipe
        return {key: value for key, value in settings.items() if value is not ...}

    def wrap(self, settings):
        """Return a whole config in which everything but `settings` is left to transformers."""
        if "text_config" not in self.defaults:
            return {"model_type": self.model_type, **settings}
        encoders = {
            key: _pick(recipes.ENCODER_SIZES, value) | _pick(value, ["model_type"])
            for key, value in self.defaults.items()
            if key in ("vision_config", "audio_config") and value
        }
        return {
            "model_type": self.model_type,
            **_pick(recipes.ENCODER_SIZES, self.defaults),
            **_pick(settings, ["tie_word_embeddings"]),
            **encoders,
            "text_config": {"model_type": _text(self.defaults)["model_type"], **settings},
        }

    def create_case(self, settings, **save_options):
        """Have transformers save a model, fill its tensors with seeded values, and have transformers run the files."""
        config = AutoConfig.for_model(**copy.deepcopy(self.wrap(settings)))
        with torch.device("meta"):
            model = self.auto_class.from_config(config)
        parameters = [(name, value.shape) for name, value in model.named_parameters()]
        if (key := str((parameters, save_options))) not in self._saved_tensors:
            self.auto_class.from_config(config).save_pretrained(self.folder, **save_options)
            with safe_open(self.folder / "model.safetensors", "np") as file:
                self._saved_tensors[key] = {name: _describe_tensor(file, name) for name in list(file.keys())}
        config.architectures = [type(model).__name__]
        return self.run(_to_json(config), self._saved_tensors[key])

    def run(self, config, tensors):
        cases.write_checkpoint(self.folder, config, tensors)
        model, report = self.auto_class.from_pretrained(
            self.folder, dtype=torch.float32, attn_implementation="eager", output_loading_info=True
        )
        assert not report["missing_keys"], report
        if self.model_type == "llama4":  # The outer model fails on a prompt without images.
            model = model.language_model
        with torch.no_grad():
            logits = model(input_ids=torch.tensor([cases.TOKENS]), use_cache=False).logits[0]
        rows = logits[[end - 1 for end in cases.CHUNK_ENDS], : cases.N_LOGITS]
        assert rows.isfinite().all()
        logits = [[float(f"{value:.6g}") for value in row] for row in rows.tolist()]
        return {"config": config, "tensors": tensors, "logits": logits}

    def create_older_case(self, base, settings):
        """Restate the base case without the keys that transformers 5 derives. transformers must read it alike."""
        text = {key: value for key, value in _text(base["config"]).items() if key not in _DERIVED_KEYS}
        rope = _text(base["config"]).get("rope_parameters") or {}
        text |= _pick(rope, ["partial_rotary_factor"]) | settings | recipes.OLDER_KEYS.get(self.model_type, {})
        config = base["config"] | {"text_config": text} if "text_config" in base["config"] else text
        case = self.run(config, base["tensors"])
        assert cases.relative_error(case["logits"], base["logits"]) < 1e-5, "the older config describes another model"
        return case

    def list_variants(self, base, settings):
        """Yield the name of each variant, which starts with the setting that it changes, and its settings."""
        text = _text(base["config"])
        changes = {key: not value for key, value in text.items() if type(value) is bool and key not in _INERT_FLAGS}
        changes |= _pick(recipes.VARIANTS, {*text, *(text.get("rope_parameters") or ())})
        changes |= recipes.EXTRA_VARIANTS.get(self.model_type, {})
        if len(set(text.get("layer_types") or ())) > 1:
            changes["layer_types"] = text["layer_types"][::-1]
        for key, value in changes.items():
            yield key, settings | {key: value}
        if "rope_theta" in settings:
            sections = _pick(settings.get("rope_scaling", {}), ["mrope_section"])
            for name, scaling in recipes.ROPE_VARIANTS.items():
                yield f"rope_scaling:{name}", settings | {"rope_scaling": scaling | sections}

    def try_variant(self, base, settings, **save_options):
        """Return the case, or None if transformers rejects the settings or computes the same with them."""
        try:
            case = self.create_case(settings, **save_options)
        except Exception:
            return None
        return case if cases.relative_error(case["logits"], base["logits"]) > _MIN_EFFECT else None

    def create_cases(self):
        settings = self.base_settings()
        base = self.create_case(settings)
        found = {"base": base, "older": self.create_older_case(base, settings)}
        probed = [key for key in settings if key in recipes.SETTINGS or key.startswith(("rope_", "rotary_"))]
        base["effective_settings"] = [
            key for key in probed if self.try_variant(base, {name: settings[name] for name in settings if name != key})
        ]
        variants = {name: self.try_variant(base, changed) for name, changed in self.list_variants(base, settings)}
        if any(".experts." in name for name in base["tensors"]):
            variants["fused_experts"] = self.try_variant(base, settings, save_original_format=False)
        return found | {name: case for name, case in variants.items() if case}


def _stub_timm_encoders():
    """Leave out Gemma 3n's encoders. That for images comes from timm, which has no tiny one."""
    modeling_gemma3n.AutoModel = SimpleNamespace(
        from_config=lambda config, **options: (
            AutoModel.from_config(config, **options) if config.model_type == "gemma3n_text" else torch.nn.Identity()
        )
    )


def main(model_types):
    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    _stub_timm_encoders()
    failed = []
    for model_type in model_types:
        with tempfile.TemporaryDirectory() as folder:
            try:
                found = Architecture(model_type, Path(folder)).create_cases()
            except Exception:
                print(model_type, "FAILED", traceback.format_exc(limit=-2), flush=True)
                failed.append(model_type)
                continue
        cases.save_cases(model_type, found)
        print(f"{model_type}: {len(found)} cases", flush=True)
    return f"failed: {' '.join(failed)}" if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or [*cases.list_architectures(), *cases.list_types_by_rule()]))
