"""Engram layers and layers in a loop, against mlx-vlm's own loader."""

import json
from contextlib import ExitStack

import pytest

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm
from tests.engine.inference.local_pipeline import check_card
from tests.engine.inference.mlx.test_checkpoints import FIRST, OTHER, SECOND_TURN, TEMPLATE
from tests.engine.inference.rank_groups import RunnerGroup
from tests.oracle import cases, runner
from tests.oracle.test_types_by_rule import compute_reference_logits, disable_compile, needs_mlx_vlm  # noqa: F401
from tests.support.split_architectures import CONFIGS, write_split_case

pytestmark = [pytest.mark.long, needs_mlx_vlm]
ENGRAM = {
    "engram_layer_ids": [1], "engram_num_embeddings": [1024], "engram_vocab_size": 100, "engram_n_heads": 2,
    "engram_head_dim": 32, "engram_compressed_vocab_size": 64,
}  # fmt: skip
INKLING = {
    "model_type": "inkling2_loop_text", "hidden_size": 64, "num_hidden_layers": 6, "vocab_size": 256,
    "unpadded_vocab_size": 256, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 32,
    "swa_num_attention_heads": 2, "swa_num_key_value_heads": 1, "swa_head_dim": 32, "sliding_window_size": 16,
    "local_layer_ids": [0, 2, 4], "n_layers_per_attn_res_block": 2, "n_routed_experts": 4, "num_experts_per_tok": 2,
    "intermediate_size": 32, "model_max_length": 8192,
    "loop_config": {"core_start": 2, "core_end": 4, "num_passes": 3, "gate_rank": 8},
}  # fmt: skip
TEXT_CONFIGS = {"deepseek_v41": CONFIGS["deepseek_v41"]["text_config"] | ENGRAM, "inkling2_loop": INKLING}


@pytest.fixture
def write(tmp_path, monkeypatch):
    def write_model(model_type):
        config = {"model_type": model_type, "text_config": TEXT_CONFIGS[model_type]}
        monkeypatch.setitem(CONFIGS, "new", config | {"vision_config": {"text_hidden_size": 64}})
        path = write_split_case(tmp_path / "model", "new")
        (path / "engram_token_map.json").write_text(json.dumps([token % 64 for token in range(256)]))
        return path

    return write_model


@pytest.mark.parametrize("model_type", TEXT_CONFIGS)
def test_logits_match_mlx_vlm(write, model_type):
    path = write(model_type)
    whole = import_mlx_vlm("utils").load_model(path, lazy=True, strict=False)  # The checkpoint has no encoders.
    expected = compute_reference_logits(whole, whole.language_model.make_cache())
    assert getattr(whole.language_model, "engram_hash", True) is not None
    assert cases.relative_error(runner.compute_logits(runner.load(path)), expected) < cases.TOLERANCE


def test_engram_layers_are_never_skipped(write):
    path = write("deepseek_v41")
    card = check_card(path)
    assert not card.splittable, "the split check runs without them"
    (path / "tokenizer.json").unlink()
    with pytest.raises(EngineError, match="tokenizer"):
        runner.load(path)


def test_each_pass_has_its_own_cache(write):
    card = check_card(write("inkling2_loop"))
    caches = [
        (each.attention.n_kv_heads * each.attention.kv_size, each.attention.window) for each in card.layout.layers
    ]
    assert caches == [(64, 16), (64, None), (192, 16), (192, None), (64, 16), (64, None)]
    assert card.context_length == 8192


@pytest.mark.numerics
@pytest.mark.parametrize("model_type", TEXT_CONFIGS)
def test_answers_do_not_depend_on_cached_or_concurrent_requests(write, model_type):
    path = write(model_type)
    (path / "chat_template.jinja").write_text(TEMPLATE)
    requests, card, texts = {"a": FIRST, "b": SECOND_TURN, "c": OTHER}, check_card(path), []
    for rounds in (["a", "b", "c"], ["cba"]):
        with ExitStack() as stack:
            group = RunnerGroup(stack, path, 1, precisions=["stored"], model_card=card)
            for names in rounds:
                for name in names:
                    group.submit_params(f"t-{name}", requests[name])
                for name in names:
                    assert group.done(f"t-{name}")[0].reason == "length"
            texts.append([group.text(f"t-{name}") for name in requests])
            group.stop()
    assert all(texts[0])
    assert texts[0] == texts[1]
