"""Read a stored model's capabilities and definition, without loading its weights or tokenizer."""

import json
from collections.abc import Callable
from pathlib import Path

from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.model_files import load_optional_model_json
from exo_cli.engine.inference.text.chat_template import ChatTemplate, is_valid_template
from exo_cli.engine.inference.text.conversation import PROBE_QUESTION
from exo_cli.engine.inference.text.infill import detect_infill_format
from exo_cli.engine.inference.text.output_parser import detect_reasoning_markers
from exo_cli.engine.inference.text.tokenizer import read_chat_templates, uses_deepseek_template
from exo_cli.engine.store.files import find_tokenizer_folder
from exo_cli.engine.store.sampling_defaults import find_sampling_defaults, parse_generation_config

_PLACEHOLDER_TOKENS = {"bos_token": "", "eos_token": ""}


def inspect_model(path: Path, model_id: str = "") -> rpc.ModelInfo:
    """Return the capabilities of a model directory or GGUF file, named as in the Ollama API, and its definition.

    Any model that can chat can call tools, in the generic format if it has none of its own.

    Raises:
        EngineError, OSError: The files are unreadable.
    """
    if path.is_file():
        metadata = TokenizerMetadata(path, model_id)
        template = metadata.template.source
        license_text = metadata.license
        defaults = metadata.sampling_defaults
        can_chat = metadata.template.is_python or is_valid_template(metadata.template.tool_source)
        reasoning_markers = metadata.reasoning_markers
        infill_format = metadata.infill_format
    else:
        tokenizer_config = load_optional_model_json(path, "tokenizer_config.json")
        template, tool_template = read_chat_templates(path, tokenizer_config)
        is_deepseek = uses_deepseek_template(path, load_optional_model_json(path, "config.json"), tokenizer_config)
        has_python_template = is_deepseek or "chat_template_type" in tokenizer_config
        can_chat = has_python_template or is_valid_template(tool_template or template)
        has_token = _create_token_lookup(find_tokenizer_folder(path))
        reasoning_markers = detect_reasoning_markers(has_token, template)
        infill_format = detect_infill_format(has_token)
        license_file = min(filter(Path.is_file, path.glob("LICENSE*")), default=None)
        license_text = license_file.read_text(errors="replace") if license_file else ""
        generation_config = load_optional_model_json(path, "generation_config.json")
        defaults = find_sampling_defaults(model_id, parse_generation_config(generation_config))
    can_think = can_chat and reasoning_markers
    supported = {"completion": True, "tools": can_chat, "thinking": can_think, "insert": infill_format}
    sampling = defaults.resolve(ChatParams(messages=(PROBE_QUESTION,)), may_reason=bool(can_think))
    info: rpc.ModelInfo = {
        "capabilities": [name for name, is_supported in supported.items() if is_supported],
        "template": template,
        "license": license_text,
        "sampling": sampling.model_dump(mode="json", exclude_defaults=True),
    }
    efforts = ChatTemplate(template, _PLACEHOLDER_TOKENS, default_effort=defaults.effort).efforts
    if can_think and efforts.levels:
        info["efforts"] = list(efforts.levels)
        if efforts.default:
            info["default_effort"] = efforts.default
    return info


def _create_token_lookup(folder: Path) -> Callable[[str], bool]:
    """Return a test for whether a model has a token. It searches the files as text, which is faster than parsing."""
    files = (folder / "tokenizer_config.json", folder / "tokenizer.json")
    content = b"".join(file.read_bytes() for file in files if file.is_file())

    def has_token(token: str) -> bool:
        spellings = {json.dumps(token), json.dumps(token, ensure_ascii=False)}
        return any(spelling.encode() in content for spelling in spellings)

    return has_token
