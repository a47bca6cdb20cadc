"""A turn's shortcuts change no result, for every chat template and real vocabulary in llama.cpp's source."""

import random
import re
import subprocess
from contextlib import closing, suppress
from functools import cache
from os.path import commonprefix
from types import SimpleNamespace

import gguf
import pytest

from exo_cli.engine.core.devices import OffloadPlan
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.llamacpp.backend import Backend
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.mlx.gguf_import.tokenizer import VOCABULARY_KEYS
from exo_cli.engine.inference.text import token_cache
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.control_tokens import ControlTokens, encode_escaped
from exo_cli.engine.inference.text.output_parser import detect_reasoning_markers
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.turn_boundaries import _create_tool_step, _select_history, find_turn_boundaries
from exo_cli.engine.store.gguf_reader import read_header
from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp_env import find_program, require_llama_source
from tests.numerics.vocabularies import REAL_VOCABULARIES, build_tokenizer
from tests.oracle.llama_cpp_tokenizer import write_empty_model
from tests.support.conversations import make_conversation
from tests.support.edited_histories import generate_turns

pytestmark = [pytest.mark.numerics, pytest.mark.needs("llama-source")]
LLAMACPP_ONLY = ("aquila", "baichuan", "bert-bge", "gpt-neox", "mpt")
TAG = re.compile(r"<[^\s<>'\"{}]{1,30}>|\[/?[A-Z_]{3,}\]")


@cache
def load_formats():
    """Return the formats of a model for each template. Its tags are its control tokens."""
    models = {}
    for file in sorted(require_llama_source().glob("models/templates/*.jinja")):
        source = file.read_text()
        template = ChatTemplate(source, {"bos_token": "<s>", "eos_token": "</s>"})
        try:
            template.render(make_conversation("u"))
        except EngineError:  # A model for music or speech cannot chat.
            continue
        models[file.stem] = SimpleNamespace(
            template=template,
            control_tokens=ControlTokens(["<s>", "</s>", *TAG.findall(source)]),
            reasoning_markers=detect_reasoning_markers(source.__contains__, source),
            supports_grammar=True,
        )
    assert len(models) > 50
    return models


def render(params, formats):
    return prepare_prompt("t", params, formats)[0].content


@cache
def render_histories():
    return [
        render(params, formats)
        for name, formats in load_formats().items()
        for params in generate_turns(random.Random(name), sorted(formats.control_tokens.tokens), 4)
    ]


def list_prompts(control_tokens):
    """Return all templates' prompts, with one of this vocabulary's control tokens in place of each foreign tag."""
    tokens = sorted(control_tokens.tokens)

    @cache
    def translate(tag):
        return tag if tag in tokens or "exobreak" in tag else random.Random(tag).choice(tokens)

    return [TAG.sub(lambda match: translate(match[0]), prompt) for prompt in render_histories()]


@pytest.fixture
def file(name, monkeypatch):
    monkeypatch.setattr(token_cache, "MIN_SEGMENT_CHARACTERS", 64)
    return require_llama_source() / "models" / f"ggml-vocab-{name}.gguf"


@pytest.mark.parametrize("name", REAL_VOCABULARIES)
def test_mlx_engine_reuses_the_tokens_of_a_fresh_tokenization(file):
    tokenizer, control_tokens, lengths = build_tokenizer(file), TokenizerMetadata(file).control_tokens, []

    def encode(text):
        return tokenizer.encode(text, add_special_tokens=False).ids

    def encode_counted(text):
        lengths.append(len(text))
        return encode(text)

    tokens, prompts = token_cache.TokenCache(encode_counted, control_tokens), list_prompts(control_tokens)
    for prompt in prompts:
        assert encode_escaped(prompt, tokens.encode) == encode_escaped(prompt, encode), prompt
    assert sum(lengths) < 0.7 * sum(map(len, prompts))


class UnmanagedBackend(Backend):
    def start(self, cancelled):
        """Wait for the server that the test has started."""

        def is_ready():
            with suppress(ConnectionError):
                return "error" not in self.client.call("/health")

        wait_until(is_ready, "llama-server", 120)


@pytest.mark.parametrize("name", [*REAL_VOCABULARIES, *LLAMACPP_ONLY])
def test_llamacpp_engine_reuses_the_tokens_of_a_fresh_tokenization(file, tmp_path):
    vocabulary = {
        key: (value, gguf.GGUFValueType.UINT32 if type(value) is int else gguf.GGUFValueType.get_type(value))
        for key, value in read_header(file, VOCABULARY_KEYS).metadata.items()
        if key.startswith(("tokenizer.ggml", "general.name"))  # Phi-3's name makes its tokens absorb whitespace.
    }
    model, metadata = write_empty_model(tmp_path / "m.gguf", vocabulary), TokenizerMetadata(file)
    command = [find_program("llama-server"), "--model", model, "--device", "none", "--fit", "off", "--no-warmup"]
    settings = SimpleNamespace(plan=OffloadPlan(cache_tokens=512, n_slots=1, batch_tokens=512))
    with (
        closing(UnmanagedBackend(settings, metadata)) as backend,
        subprocess.Popen([*command, "--threads", "1", "--host", backend.folder.socket_path]) as server,
    ):
        try:
            backend.start(None)
            for prompt in list_prompts(metadata.control_tokens):
                parts = metadata.split_prompt(prompt)
                expected = backend.client.tokenize(parts, add_special_tokens=True)
                assert backend.tokenize({"prompt": parts}) == expected, prompt
        finally:
            server.kill()


def test_turn_boundaries_are_where_whole_later_prompts_diverge():
    answer, question = (ChatMessage(role=role, content="\u2063") for role in ("assistant", "user"))
    misses = []
    for name, formats in load_formats().items():
        for seed in range(3):
            *_, params = generate_turns(random.Random(f"{name} {seed}"), ["<s>"], 20)
            prompt = render(params, formats)
            boundaries = find_turn_boundaries(params, prompt, formats, list, len(prompt)).positions
            step = _create_tool_step(params.enabled_tools[0]) if params.enabled_tools else (answer,)
            later_messages = [params.messages + step, (*params.messages, answer, question)]
            if history := _select_history(params.messages):
                later_messages.append((*history, question))
            for messages in later_messages:
                later = render(params.model_copy(update={"messages": messages}), formats)
                position = len(commonprefix([prompt, later])) - 1  # noqa: RUF071  # text, not paths
                if min(position, boundaries[-1]) not in boundaries:  # The last one precedes the assistant's header.
                    misses.append((name, seed, position, boundaries))
    assert not misses
