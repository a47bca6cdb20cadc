"""Check that real chat templates lose no message, keep their default prompt and render as in transformers."""

import json
import re
from collections import Counter
from types import SimpleNamespace

import pytest
from tokenizers import Tokenizer
from transformers import PreTrainedTokenizerFast
from transformers.utils.chat_template_utils import render_jinja_template

from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.text.chat_template import ChatTemplate, to_template_messages
from exo_cli.engine.inference.text.control_tokens import ControlTokens
from exo_cli.engine.inference.text.output_parser import detect_reasoning_markers
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.inference.text.tool_detection import detect_tool_format
from exo_cli.engine.inference.text.tool_parser import to_openai_tools
from tests.engine.inference.llamacpp_env import require_llama_source
from tests.engine.inference.tiny_models import write_tokenizer
from tests.support.conversations import SHAPES, TOOL, find_lost_texts, make_conversation
from tests.support.gguf_files import write_gguf

pytestmark = [pytest.mark.numerics, pytest.mark.needs("llama-source")]
TOKENS = {"bos_token": "<s>", "eos_token": "</s>"}
ADDED_TOKENS = [*TOKENS.values(), "<think>", "</think>", "<|channel>", "<channel|>"]
DIFFERENCES = {
    "the template omits the tools, so exo lists them": {
        "HuggingFaceTB-SmolLM3-3B", "Qwen3-ASR", "deepseek-ai-DeepSeek-R1-Distill-Llama-8B",
        "deepseek-ai-DeepSeek-R1-Distill-Qwen-32B", "deepseek-ai-DeepSeek-V3.1", "google-gemma-2-2b-it",
        "llama-cpp-rwkv-world", "microsoft-Phi-3.5-mini-instruct",
    },
    "exo detects no call format, so it asks for its own": {
        "CohereForAI-c4ai-command-r-plus-tool_use", "GigaChat3-10B-A1.8B", "LFM2-8B-A1B", "LFM2.5-Instruct",
        "OVHaiLLM-Olala-v1.0-mini", "ibm-granite-granite-3.3-2B-Instruct", "meetkai-functionary-medium-v3.2",
    },
    "transformers rejects a conversation": {
        "CohereForAI-c4ai-command-r-plus-tool_use", "IFM-K2-Horizon", "MiniMaxAI-MiniMax-Music3-tts",
        "NousResearch-Hermes-2-Pro-Llama-3-8B-tool_use", "NousResearch-Hermes-3-Llama-3.1-8B-tool_use",
        "Zyphra-ZONOS3-Mini-tts", "fireworks-ai-llama-3-firefunction-v2", "google-gemma-2-2b-it",
        "google-translategemma-4b-it", "hexgrad-Kokoro-82M-tts", "llama-cpp-deepseek-r1", "n4ze3m-tiny-voca-tts",
    },
}  # fmt: skip


def check(template, shape, tools):
    messages, prefill = make_conversation(shape), shape.endswith("a")
    try:
        [expected], _ = render_jinja_template(
            [to_template_messages(messages)],
            tools=to_openai_tools(tools) or None,
            chat_template=template.source,
            add_generation_prompt=not prefill,
            continue_final_message=prefill,
            **TOKENS,
        )
    except Exception:
        expected = ""
    try:
        actual = template.render(messages, tools, prefill=prefill)
    except EngineError as error:
        return f"FAIL: {error}" if expected else "rejected by both"
    if find_lost_texts(messages, actual):
        return "FAIL: lost a message"
    if find_lost_texts(messages, expected):
        return "repaired"
    if shape == "utu" or actual.count("...") > expected.count("..."):
        return "bridged"
    if "x" in shape and expected.index("Text2Z") > expected.index("Text3Z") and actual != expected:
        return "text moved before its call"
    if re.search(r"d|ss|uu|aa", shape):
        return "merged"
    if actual != expected and "s" in shape[1:]:
        return "later system message kept in place"
    if actual != expected and "tu" in shape:
        return "turn continued"
    if actual == re.sub(r'(?<=<\|message\|>)"(Text\d+Z)"', r"\1", expected) != expected:
        return "result not quoted"
    return "equal" if actual == expected else "FAIL: differs from transformers"


def check_default_prompt(template):
    """Where exo lists the tools itself, the prompt must still have every phrase that it has without them."""
    question, markers = make_conversation("u"), detect_reasoning_markers(template.source.__contains__, template.source)
    formats = SimpleNamespace(
        template=template, control_tokens=ControlTokens(), reasoning_markers=markers, supports_grammar=True
    )
    if not detect_tool_format(template).needs_tool_prompt or check(template, "u", ()) != "equal":
        return None
    prompt = prepare_prompt("t", ChatParams(messages=question, tools=(TOOL,)), formats)[0].content
    phrases = re.findall(r"\w+(?: \w+){2,}", template.render(question))
    return "default prompt kept" if all(phrase in prompt for phrase in phrases) else "FAIL: lost the default prompt"


def test_templates_render_every_conversation():
    totals = Counter()
    for file in sorted(require_llama_source().glob("models/templates/*.jinja")):
        template, outcomes = ChatTemplate(file.read_text(), TOKENS), set()
        results = {shape: check(template, shape, (TOOL,) if "t" in shape else ()) for shape in SHAPES}
        if outcome := check_default_prompt(template):
            results["u with tools"] = outcome
        for shape, outcome in results.items():
            totals[outcome.partition(":")[0]] += 1
            if outcome.startswith(("FAIL", "rejected")) and outcome not in outcomes:
                print(file.stem, shape, outcome)
            outcomes.add(outcome)
    assert totals["equal"]
    assert not totals["FAIL"]


def load_on_every_path(folder, source):
    """Give the tokenizer in `folder` a template, and load it from tokenizer.json, through mlx-lm and from GGUF."""
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "chat_template": source, **TOKENS}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    metadata = {"tokenizer.ggml.tokens": ADDED_TOKENS, "tokenizer.chat_template": source}
    metadata |= {"tokenizer.ggml.bos_token_id": 0, "tokenizer.ggml.eos_token_id": 1}
    return (
        load_tokenizer(folder, {"model_type": "llama"}),
        load_tokenizer(folder, {"model_type": "unheard_of"}),
        TokenizerMetadata(write_gguf(folder / "m.gguf", "llama", metadata, {})),
    )


def test_a_default_request_renders_the_prompt_of_transformers(tmp_path):
    write_tokenizer(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.add_tokens(ADDED_TOKENS)
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    reference = PreTrainedTokenizerFast(tokenizer_object=tokenizer, **TOKENS)
    function = {"name": TOOL.name, "description": TOOL.description, "parameters": TOOL.parameters}
    differences = {}
    for file in sorted(require_llama_source().glob("models/templates/*.jinja")):
        reference.chat_template = file.read_text()
        models = load_on_every_path(tmp_path, file.read_text())
        for shape, tools in (("u", ()), ("su", ()), ("uau", ()), ("u", (TOOL,)), ("suau", (TOOL,))):
            params = ChatParams(messages=make_conversation(shape), tools=tools)
            try:
                expected = reference.apply_chat_template(
                    [{"role": message.role, "content": message.content} for message in params.messages],
                    tools=[{"type": "function", "function": function}] if tools else None,
                    add_generation_prompt=True,
                    tokenize=False,
                )
            except Exception:
                differences.setdefault("transformers rejects a conversation", set()).add(file.stem)
                continue
            [actual] = {prepare_prompt("t", params, model)[0].content for model in models}
            if actual == expected:
                continue
            assert tools, (file.stem, shape)
            reason = "exo detects no call format, so it asks for its own"
            if TOOL.name not in expected:
                reason = "the template omits the tools, so exo lists them"
            differences.setdefault(reason, set()).add(file.stem)
    present = {file.stem for file in require_llama_source().glob("models/templates/*.jinja")}
    assert differences == {reason: names & present for reason, names in DIFFERENCES.items()}
