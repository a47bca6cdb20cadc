"""GGUF files in Ollama's own format, imitated by editing files from llama.cpp's converter."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.models.gguf_header import Header
from exo_cli.engine.core.models.gguf_ollama import detect_ollama_file
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers
from exo_cli.engine.store.catalogue import load_catalog
from exo_cli.engine.store.inventory import read_gguf
from exo_cli.engine.store.ollama_files import check_gguf_format, read_format_warning
from tests.engine.core.test_gguf import STRING, TENSORS, UINT32, make_gguf, make_metadata, pack_tensor_info
from tests.engine.store.test_external_gguf import write_ollama_model
from tests.engine.store.test_locations import make_store
from tests.oracle import gguf_cases
from tests.support.gguf_files import write_gguf

ENCODER = {"keys": {"vision.block_count": 1}, "extra": ("v.blk.0.attn_q.weight", "mm.0.weight")}
IMITATIONS = {
    "gemma3-vision": ("gemma3", ENCODER, "embedded vision"),
    "gemma3-text": ("gemma3", {"keys": {"attention.layer_norm_rms_epsilon": None}}, "no setting"),
    "qwen3.5-vision": ("qwen3_5_moe", ENCODER, "embedded vision"),
    "qwen3.5-text": (
        "qwen3_5",
        {"keys": {"ssm.v_head_reordered": True}, "renamed": {"ssm_dt.bias": "ssm_dt"}},
        "tensor 'ssm_dt'",
    ),
    "mistral3-vision": ("ministral3", ENCODER, "embedded vision"),
    "mistral3-text": (
        "ministral3",
        {"keys": {"attention.temperature_scale": None, "rope.scaling_beta": 0.1}},
        "setting 'rope.scaling_beta'",
    ),
    "gpt-oss": ("gpt_oss", {"architecture": "gptoss", "renamed": {"attn_output": "attn_out"}}, "'gptoss'"),
    "glm-4.7-flash": ("glm4_moe_lite", {"architecture": "glm4moelite"}, "'glm4moelite'"),
}


def imitate(source, target, architecture=None, keys=(), renamed=(), extra=()):
    """Copy a file with other names. `keys` lack the architecture, and None drops one."""
    import gguf
    import numpy as np

    reader = gguf.GGUFReader(source)
    metadata = {key: field.contents() for key, field in reader.fields.items() if not key.startswith("GGUF.")}
    old = metadata.pop("general.architecture")
    metadata |= {f"{old}.{key}": value for key, value in dict(keys).items()}
    metadata = {key.replace(f"{old}.", f"{architecture or old}."): value for key, value in metadata.items()}
    tensors = {tensor.name: tensor.data for tensor in reader.tensors} | dict.fromkeys(extra, np.ones((2, 2), "f4"))
    for before, after in dict(renamed).items():
        tensors = {name.replace(before, after): data for name, data in tensors.items()}
    return write_gguf(target, architecture or old, metadata, tensors)


@pytest.mark.long
@pytest.mark.parametrize(("case", "changes", "reason"), IMITATIONS.values(), ids=IMITATIONS)
def test_imitation_is_refused_with_an_alternative(tmp_path, case, changes, reason):
    file = imitate(gguf_cases.write_gguf(tmp_path, case), tmp_path / "blob", **changes)
    with pytest.raises(InfeasibleError, match=reason) as refusal:
        check_gguf_format(*read_gguf(file, "m"))
    [hint] = refusal.value.hints
    assert "-GGUF  # or another size" in hint
    assert read_format_warning("m", file).endswith(hint)


@pytest.mark.long
def test_files_of_llama_cpps_converter_are_accepted(tmp_path):
    files = [gguf_cases.write_gguf(tmp_path, case) for case in gguf_cases.list_cases()]
    assert {detect_ollama_file(read_gguf(file, "m")[1]) for file in files} == {None}


@pytest.mark.parametrize(("tokenizer", "is_refused"), [("llama", True), ("gemma4", False)])
def test_tokenizer_that_llama_cpp_would_misread_is_detected(tokenizer, is_refused):
    header = Header({"general.architecture": "gemma4", "tokenizer.ggml.model": tokenizer}, (), 0, 0)
    assert bool(detect_ollama_file([header])) == is_refused


@pytest.mark.parametrize("engine", ["auto", "mlx", "llamacpp"])
async def test_listing_and_placing_name_the_catalogs_model_of_that_size(tmp_path, engine):
    card = load_catalog()["qwen3.6-27b"].card
    metadata = make_metadata(
        general__architecture=(STRING, "qwen35"),
        qwen35__block_count=(UINT32, card.n_layers),
        qwen35__embedding_length=(UINT32, card.hidden_size),
    )
    tensors = [*TENSORS, *(pack_tensor_info(f"v.blk.{i}.ln1.weight", (1,), 0, 0) for i in range(card.n_layers))]
    write_ollama_model(tmp_path, "registry.ollama.ai/library/qwen3.6/27b").write_bytes(make_gguf(metadata, tensors))
    node = SimpleNamespace(node_id="a", state=State(), store=make_store(tmp_path), engine_name=lambda name: name)
    node.publish_servers = trio.lowlevel.checkpoint
    [item] = (await LocalModelHandlers(node).models({}, None))["items"]
    assert (item["state"], item["capabilities"]) == ("unsupported", [])
    assert item["warning"].endswith("exo place qwen3.6-27b")
    with pytest.raises(InfeasibleError, match="Ollama's own") as refusal:
        await InstanceHandlers(node).place_model({"model": "qwen3.6:27b", "engine": engine})
    assert list(refusal.value.hints) == ["exo place qwen3.6-27b"]
