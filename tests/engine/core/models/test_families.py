"""The family records: their lookup, and that no other source grows a table of families."""

import ast
from collections import Counter, defaultdict
from pathlib import Path

import pytest

import exo_cli
from exo_cli.engine.core.models.architectures import BASELINE_ARCHITECTURES
from exo_cli.engine.core.models.families import FAMILIES, find_family, resolve_family

ROOT = Path(exo_cli.__file__).parents[1]
CORRECTIONS = ROOT / "exo_cli/engine/inference/mlx_lm_fixes/families"
# llama.cpp names its tokenizers after the models that introduced them.
TOKENIZER_NAMES = ROOT / "exo_cli/engine/core/models/gguf_vocabulary.py"
GENERATED_NAMES = ROOT / "exo_cli/engine/core/models/gguf_names.py"
PROGRAM_NAMES = {
    ROOT / "exo_cli/engine/system/software/llama_server.py",
    ROOT / "exo_cli/engine/core/replay/redaction.py",
    ROOT / "exo_cli/engine/core/scrubbing.py",
}


@pytest.mark.parametrize(
    "list_names",
    [lambda family: family.model_types, lambda family: family.tool_formats],
    ids=["model types", "tool formats"],
)
def test_each_name_belongs_to_one_family(list_names):
    counts = Counter(name for family in FAMILIES for name in list_names(family))
    assert [name for name, count in counts.items() if count > 1] == []


@pytest.mark.parametrize(
    ("outer", "inner", "family"),
    [
        ("kimi_k2", None, "deepseek_v3"),
        ("qwen3_5_moe_text", None, "qwen3_5"),
        ("kimi_k3", "kimi_linear", "kimi_k3"),
        ("mistral3", "mistral4", "mistral4"),
        ("mistral3", None, "mistral"),
        ("new_vl", "qwen3", "new_vl"),  # mlx-vlm runs it, with its own layers.
        ("new_text", None, "new"),
    ],
)
def test_family_is_that_of_the_implementation(outer, inner, family):
    config = {"model_type": outer, "text_config": {"model_type": inner}}
    assert resolve_family(config).name == family


def test_baseline_is_what_the_first_release_could_split():
    """Old logs replay against this set."""
    released = """
        apertus cohere cohere2 ernie4_5 gemma gemma2 gemma3 gemma3_text glm glm4 glm4_moe gpt_oss granite granitemoe
        helium hunyuan_v1_dense internlm3 llama mimo ministral3 mistral mistral3 mixtral nemotron olmo2 olmo3 olmoe phi3
        qwen2 qwen2_moe qwen3 qwen3_moe seed_oss smollm3 stablelm starcoder2
    """
    assert list(BASELINE_ARCHITECTURES) == released.split()


def list_names(file):
    """Return the string literals of a module, and the family that it corrects."""
    nodes = ast.walk(ast.parse(file.read_text("utf-8")))
    literals = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    return literals | {file.stem} if file.parent == CORRECTIONS else literals


@pytest.mark.long
def test_no_family_is_named_in_more_than_three_files():
    files = {file for package in ("exo_cli", "exo_kernels", "exo_serve") for file in (ROOT / package).rglob("*.py")}
    files -= {TOKENIZER_NAMES, GENERATED_NAMES, *PROGRAM_NAMES}
    model_types = {name for family in FAMILIES for name in family.model_types}
    files_by_family = defaultdict(set)
    for file in files:
        for name in list_names(file) & model_types:
            files_by_family[find_family(name).name].add(str(file.relative_to(ROOT)))
    assert len(files_by_family) == len(FAMILIES)
    assert {family: files for family, files in files_by_family.items() if len(files) > 3} == {}
