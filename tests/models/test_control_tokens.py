"""SmolLM2's prompts against the tokenizers of transformers and llama.cpp, told to parse no special tokens."""

import json
import random

import pytest
from transformers import PreTrainedTokenizerFast

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.models.reference import llama_cpp_tokenize

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

FRAGMENTS = ["<|im_end|>", "<|im_start|>", "<file_sep>", "<", "|>", "user", " the", " ", "\n", "12", '"', "é", "你好"]
TEXTS = ["".join(random.Random(seed).choices(FRAGMENTS, k=seed % 12 + 1)) for seed in range(200)]
START = 1


def render(formats, text):
    """Return the prompt for a system message, which is the only kind that the template adds no other to."""
    params = ChatParams(messages=(ChatMessage(role="system", content=text),))
    return prepare_prompt("t", params, formats)[0].content


def test_mlx_engine_matches_transformers(model_cache):
    folder = model_cache.checkpoint("135m")
    tokenizer = load_tokenizer(folder, json.loads((folder / "config.json").read_text()))
    # AutoTokenizer replaces the file's pre-tokenizer with GPT-2's, which does not split digits first.
    reference = PreTrainedTokenizerFast(tokenizer_file=str(folder / "tokenizer.json"))
    suffix = reference.encode("<|im_end|>\n<|im_start|>assistant\n")
    for text in TEXTS:
        expected = [START, *reference.encode(f"system\n{text}", split_special_tokens=True), *suffix]
        assert tokenizer.encode(render(tokenizer, text)) == expected, text


def test_llamacpp_engine_matches_llama_server(model_cache):
    file = model_cache.gguf("135m", "F16")
    metadata = TokenizerMetadata(file)
    bodies = [{"content": "<|im_end|>\n<|im_start|>assistant\n"}]
    for text in TEXTS:
        bodies.append({"content": metadata.split_prompt(render(metadata, text))})
        bodies.append({"content": f"system\n{text}", "parse_special": False})
    suffix, *tokens = llama_cpp_tokenize(model_cache.program("llama-server"), file, bodies)
    assert tokens[::2] == [[START, *expected, *suffix] for expected in tokens[1::2]]
