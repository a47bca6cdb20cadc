"""The engine and the reservation of a GGUF file on nodes whose CPU kernels take its blocks."""

import gguf
import numpy as np
import pytest
from gguf import GGMLQuantizationType as Type

from exo_cli.engine.core.models.gguf_layer_kinds import find_unproven_matrix
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.placement.score import reads_gguf_natively
from exo_cli.engine.core.scheduler.placement_policy import ModelFormat
from exo_cli.engine.store.inventory import read_gguf
from tests.engine.inference.mlx.test_gguf_conversion import plan_placement, write_llama_gguf
from tests.oracle import gguf_cases
from tests.support.builders import make_instance, make_node_facts, make_place_command, make_state
from tests.support.machines import make_card_device, make_machine, resolve_engine

CPU = {"backends": ("mlx_cpu", "llamacpp_cpu"), "engines": ("mlx", "llamacpp"), "fast_kernels": True}
NATIVE_CPU = CPU | {"gguf_kernels": True}


def read_model(folder, kind=Type.Q4_K, **options):
    blocks = np.zeros((512, gguf.GGML_QUANT_SIZES[kind][1]), np.uint8)
    tensors = dict.fromkeys(("token_embd.weight", "blk.0.ffn_up.weight"), (blocks, kind))
    return read_gguf(write_llama_gguf(folder, tensors, **options), "m")


def create_state(facts, *instances):
    return make_state(nodes={"a": make_node_facts("a", **facts)}, instances=instances)


def resolve(state, card, headers, engine="auto"):
    return resolve_engine(state, make_place_command(card, engine=engine), headers)


@pytest.mark.parametrize(
    ("facts", "kind", "engine"),
    [
        (NATIVE_CPU, Type.Q4_K, "mlx"),
        (NATIVE_CPU, Type.Q2_K, "mlx"),
        (NATIVE_CPU, Type.IQ3_S, "llamacpp"),
        (CPU, Type.Q4_K, "llamacpp"),
    ],
)
def test_default_engine_is_mlx_if_it_has_kernels_for_the_file(tmp_path, facts, kind, engine):
    assert resolve(create_state(facts), *read_model(tmp_path, kind)).engine == engine


@pytest.mark.parametrize(
    ("case", "requested", "installed", "engine", "warns"),
    [
        ("lfm2", "auto", ("mlx", "llamacpp"), "mlx", False),
        ("gpt2", "auto", ("mlx", "llamacpp"), "llamacpp", False),
        ("gpt2", "auto", ("mlx",), "mlx", True),
        ("gpt2", "mlx", ("mlx",), "mlx", False),
    ],
)
async def test_unmeasured_layers_default_to_llamacpp(tmp_path, monkeypatch, case, requested, installed, engine, warns):
    card, headers = read_gguf(gguf_cases.write_gguf(tmp_path, case), "m")
    item = await plan_placement(monkeypatch, card, headers, requested, **NATIVE_CPU | {"engines": installed})
    assert (item["engine"], "exo engine install" in item.get("conversion_warning", "")) == (engine, warns)


@pytest.mark.long
def test_only_the_documented_families_have_unmeasured_layers(tmp_path):
    headers = {case: read_gguf(gguf_cases.write_gguf(tmp_path, case), "m")[1] for case in gguf_cases.list_cases()}
    unproven = {case for case in headers if find_unproven_matrix(headers[case])}
    assert unproven == {"gpt2", "gpt_bigcode", "nemotron_h_latent"}


def test_a_gpu_that_only_llamacpp_can_use_comes_first(tmp_path):
    state = make_state(nodes={"a": make_machine("a", 64, make_card_device(12), gguf_kernels=True)})
    assert resolve(state, *read_model(tmp_path)).engine == "llamacpp"


def test_llamacpp_keeps_its_instances_its_projectors_and_what_mlx_cannot_map(tmp_path):
    card, headers = read_model(tmp_path)
    placed = make_instance("i", "a", card=card, engine="llamacpp")
    assert resolve(create_state(NATIVE_CPU, placed), card, headers).engine == "llamacpp"
    state = create_state(NATIVE_CPU)
    assert resolve(state, card.model_copy(update={"projector_bytes": 1}), headers).engine == "llamacpp"
    assert resolve(state, *read_model(tmp_path / "other", metadata={"llama.unknown_setting": 1})).engine == "llamacpp"


@pytest.mark.parametrize(("metadata", "engine"), [(None, "mlx"), ({"llama.unknown_setting": 1}, "llamacpp")])
def test_default_engine_can_also_run_the_draft_model(tmp_path, metadata, engine):
    (card, headers), (draft, draft_headers) = read_model(tmp_path), read_model(tmp_path / "draft", metadata=metadata)
    command = make_place_command(card, engine="auto", draft=draft.model_copy(update={"model_id": "draft"}))
    draft_format = ModelFormat(command.draft, draft_headers)
    assert resolve_engine(create_state(NATIVE_CPU), command, headers, draft=draft_format).engine == engine


def test_only_a_node_with_the_kernels_reserves_the_size_of_the_file(tmp_path):
    stored, headers = read_model(tmp_path)
    native, converting = create_state(NATIVE_CPU), create_state(CPU)
    command = resolve(native, stored, headers, "mlx")
    small, large = (choose_plan(state, command).shards[0].memory_bytes for state in (native, converting))
    assert large - small == command.model_card.storage_bytes - stored.storage_bytes > 0
    assert [reads_gguf_natively(choose_plan(state, command)) for state in (native, converting)] == [True, False]
