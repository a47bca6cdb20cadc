"""GGUF models of each family on two nodes, and their tokenizers against llama.cpp's."""

import json
import shutil
import subprocess
import sys
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path

import gguf
import pytest

from exo_cli.engine.core.models.gguf_mlx import converted_card
from exo_cli.engine.core.models.gguf_names import DERIVED_ARCHITECTURES
from exo_cli.engine.core.models.gguf_vocabulary import PRE_TOKENIZERS
from exo_cli.engine.store.inventory import read_gguf
from tests.engine.inference.llamacpp_env import require_llama_source, require_program
from tests.models.nodes import Node, track_peak_memory
from tests.numerics.vocabularies import REAL_VOCABULARIES, build_tokenizer
from tests.oracle import gguf_cases, llama_cpp_tokenizer
from tests.oracle.gguf_rewriter import rewrite

pytestmark = pytest.mark.numerics

CHAT = ("chat", "--no-start", "--no-place", "--temperature", 0)
STOP_TOKEN_IDS = (0, 3)  # <|endoftext|> and <|observation|>
SEPARATOR = "\n__ggml_vocab_test__\n"


@contextmanager
def start_two_nodes(tmp_path_factory):
    program, homes = Path(sys.executable).with_name("exo"), [tmp_path_factory.mktemp("node") for _ in range(2)]
    with Node(program, homes[0], {}) as first, Node(program, homes[1], {}, first) as second:
        first.exo("wait", f"node/{second.name}")
        try:
            yield first, second
        finally:
            for node in (first, second):
                shutil.rmtree(node.cache_dir, ignore_errors=True)


@pytest.fixture(scope="module")
def home(new_home):
    """The first of two nodes."""
    first, second = new_home(), new_home()
    first.start("--cpu-dtype", "stored")
    second.start("--cpu-dtype", "stored", peer=first)
    return first


def place_and_ask(home, file, place_options, chat_options):
    """Return the instance of a file, and the logprobs of each token of its answer."""
    try:
        instance = home.exo("place", file, *place_options, "--context", 128, "-o", "json", seconds=600).ok().item
        answer = home.exo(*CHAT, *chat_options, gguf_cases.PROMPT, "-o", "json").ok().item
    finally:
        home.clear()
    return instance, answer["logprobs"]["content"]


@pytest.mark.parametrize(
    ("name", "strategy"),
    [
        *((name, "pipeline") for name in gguf_cases.list_cases() if not name.endswith("_fused")),
        *((name, "tensor") for name in ("deepseek_v3", "qwen3_5_moe")),
    ],
)
def test_two_nodes_match_transformers(tmp_path, home, name, strategy):
    file, expected = gguf_cases.write_gguf(tmp_path, name), gguf_cases.load_expected(name)["top_logprobs"]
    expected = list(takewhile(lambda step: step[0][0] not in STOP_TOKEN_IDS, expected))
    n_nodes = 2 if converted_card(*read_gguf(file, "m")).splittable else 1
    layout = "--min-nodes", n_nodes, "--strategy", strategy
    instance, steps = place_and_ask(home, file, layout, ("--max-tokens", len(expected), "--top-logprobs", 5))
    assert len(instance["nodes"]) == n_nodes
    for step, logprobs in zip(steps, expected, strict=True):
        actual = {candidate["token_id"]: candidate["logprob"] for candidate in step["top_logprobs"]}
        assert actual == pytest.approx(dict(logprobs), abs=1e-4)


# llama.cpp gives EXAONE 4 its sliding windows only at 64 layers, and ignores the YaRN betas of the Qwen2 case.
@pytest.mark.parametrize(
    "name", [entry.case for entry in DERIVED_ARCHITECTURES if entry.case not in ("exaone4_sliding", "qwen2")]
)
def test_case_has_the_settings_that_llama_cpp_has_built_in(tmp_path, name):
    """A derived mapping takes what a file omits from its case, which must therefore agree with llama.cpp too."""
    file, expected = gguf_cases.write_gguf(tmp_path, name), dict(gguf_cases.load_expected(name)["top_logprobs"][0])
    prompt = build_tokenizer(file).encode(gguf_cases.PROMPT, add_special_tokens=False).ids
    # The server reports nothing for a token that is only part of a character.
    request = {"prompt": prompt, "n_predict": 1, "n_probs": 40, "grammar": "root ::= [a-z]+"}
    [step] = llama_cpp_tokenizer.post(file, "/completion", request)["completion_probabilities"]
    actual = {candidate["id"]: candidate["logprob"] for candidate in step["top_logprobs"]}
    assert {token: actual.get(token) for token in expected} == pytest.approx(expected, abs=0.02)


def test_suppressed_token_is_never_sampled(tmp_path, home):
    (first, _), (second, _), *_ = gguf_cases.load_expected("gemma4_dense")["top_logprobs"][0]
    changes = {"tokenizer.ggml.suppress_tokens": [first, 1 << 20]}
    file = rewrite(gguf_cases.write_gguf(tmp_path, "gemma4_dense"), tmp_path / "suppressing.gguf", changes=changes)
    _, steps = place_and_ask(home, file, (), ("--max-tokens", 1, "--top-logprobs", 1))
    assert [step["token_id"] for step in steps] == [second]


@pytest.mark.needs("llama-source")
def test_phi3_absorbs_whitespace_after_control_tokens_like_llama_cpp():
    file, text = require_llama_source() / "models" / "ggml-vocab-phi-3.gguf", "<|user|>\n Hi<|end|>\n<s> a"
    command = [require_program("llama-tokenize"), "--model", file, "--prompt", text, "--ids", "--log-disable"]
    assert build_tokenizer(file).encode(text).ids == json.loads(subprocess.check_output(command))


@pytest.mark.parametrize("name", PRE_TOKENIZERS)
def test_pre_tokenizer_matches_llama_cpp(tmp_path, name):
    vocabulary = llama_cpp_tokenizer.read_vocabulary(gguf_cases.write_gguf(tmp_path, "qwen2"))
    vocabulary["tokenizer.ggml.pre"] = name, gguf.GGUFValueType.STRING
    vocabulary.pop("tokenizer.ggml.add_bos_token", None)
    tokenizer = build_tokenizer(llama_cpp_tokenizer.write_empty_model(tmp_path / "m.gguf", vocabulary))
    if name == "pixtral":  # Its vocabulary is Tekken, but the build under test still splits it as Llama 3's.
        vocabulary["tokenizer.ggml.pre"] = (name := "tekken"), gguf.GGUFValueType.STRING
    text = gguf_cases.select_text(name)
    if name == "kimi-k2":  # Unlike the model's own tokenizer, llama.cpp does not end a word before a capital.
        text = text.lower()
    assert tokenizer.encode(text).ids == llama_cpp_tokenizer.tokenize(vocabulary, text, add_special=True)


@pytest.mark.needs("llama-source")
@pytest.mark.parametrize("name", REAL_VOCABULARIES)
def test_real_vocabulary_passes_the_tests_of_llama_cpp(name):
    file = require_llama_source() / "models" / f"ggml-vocab-{name}.gguf"
    texts = Path(f"{file}.inp").read_bytes().decode().removesuffix(SEPARATOR).split(SEPARATOR)
    expected = [list(map(int, line.split())) for line in Path(f"{file}.out").read_text().splitlines()]
    tokenizer = build_tokenizer(file)
    assert [tokenizer.encode(text, add_special_tokens=False).ids for text in texts] == expected
    assert [tokenizer.decode(tokens, skip_special_tokens=False) for tokens in expected] == texts


def test_smollm3_answers_on_two_nodes(model_cache, tmp_path_factory):
    file = model_cache.gguf("3b", "Q4_K_M")
    stored, headers = read_gguf(file, "m")
    place = ("place", file, "--min-nodes", 2, "--context", 512)
    with start_two_nodes(tmp_path_factory) as nodes:
        exo = nodes[0].exo
        reserved = {shard["node_id"]: shard["memory_bytes"] for shard in exo(*place, "--dry-run")["shards"]}
        with track_peak_memory(nodes) as peaks:
            exo(*place, "--timeout", "60m")
            answer = exo(*CHAT, "--system", "/no_think", "--max-tokens", 40, "What is the capital of France? Be brief.")
        converted_bytes = sum(part.stat().st_size for node in nodes for part in node.cache_dir.rglob("*.safetensors"))
    assert "Paris" in answer["text"]
    assert answer["finish_reason"] == "stop"
    assert sum(converted_card(stored, headers).native_bytes) <= 1.05 * stored.storage_bytes
    assert converted_bytes <= 0.01 * stored.storage_bytes
    assert all(peaks[node_id] <= reserved[node_id] for node_id in peaks), (peaks, reserved)
