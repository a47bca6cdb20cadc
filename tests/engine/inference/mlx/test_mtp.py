"""`--draft mtp` against mlx-vlm's own model and decoding loop, on tiny checkpoints."""

import json
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import mlx.core as mx
import pytest
from mlx.utils import tree_flatten

from exo_cli.engine.core.models.weight_files import FileSelection, layers_by_file
from exo_cli.engine.core.placement.draft import MTP_FAMILIES, MTP_LAYER_FAMILIES
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.loader import Precision, load_model, open_model_directory, to_float32
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner, Stage
from exo_cli.engine.inference.mlx.spec_decode.mtp import MtpDrafter, open_mtp_head
from exo_cli.engine.inference.mlx.spec_decode.rollback import BatchRunner
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm
from exo_cli.engine.inference.prefixes import common_prefix_length
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.store.inventory import card_from_folder
from tests.engine.inference.mlx.test_checkpoint import write_one_file_per_layer
from tests.engine.inference.rank_groups import RunnerGroup
from tests.engine.inference.rank_worker import ALL_LAYERS
from tests.engine.inference.tiny_models import LAYERS
from tests.engine.runner.child_harness import RunnerProcess, make_chat_params
from tests.oracle.cases import relative_error
from tests.support.tiers import sample
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long

PROMPT = list(range(30, 50))
HEAD_LAYER = f"model.layers.{LAYERS}."
HEAD_PROJECTION = f"{HEAD_LAYER}eh_proj.weight"
TOLERANCE, QWEN_TOLERANCE = 1e-5, 1e-4
"""Relative errors against mlx-vlm, whose Qwen models have their own implementation of the recurrent layers."""


def create_head_weights(config, weights):
    """Return the tensors of a head for the model that has `weights`, by their stored names."""
    if config["model_type"] in MTP_LAYER_FAMILIES:
        last, size = f"model.layers.{LAYERS - 1}.", config["hidden_size"]
        head = {key.removeprefix(last): weights[key] for key in sorted(weights) if key.startswith(last)}
        head |= {f"{name}.weight": mx.ones(size) for name in ("enorm", "hnorm", "shared_head.norm")}
        head["eh_proj.weight"] = mx.zeros((size, 2 * size))
        return {HEAD_LAYER + key: value for key, value in head.items()}
    splitter = import_mlx_vlm("speculative.drafters.mtp_split").get_mtp_splitter(source_config=config)
    module = import_mlx_vlm(f"speculative.drafters.{splitter.output_model_type}")
    head = module.Model(module.ModelConfig.from_dict({"text_config": splitter.read_text_config(config)}))
    return {f"mtp.{key}": value for key, value in tree_flatten(head.parameters())}


def write_mtp_model(folder, name, dtype=mx.float32):
    """Write a model with an MTP head. Only two tokens are likely, so that random drafts are often right."""
    options = {"rope_parameters": {"type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.25}}
    options["rope_parameters"]["mrope_section"] = [2, 1, 1]
    write_tiny_model(folder, name, **options if name.startswith("qwen") else {})
    config, weights = json.loads((folder / "config.json").read_text()), mx.load(str(folder / "model.safetensors"))
    for key, value in create_head_weights(config, weights).items():
        weights[key] = (value + 0.05 * mx.random.normal(value.shape)).astype(dtype)
    [key] = (key for key in weights if key.endswith("lm_head.weight"))
    weights[key] = mx.zeros_like(weights[key]).at[mx.array([97, 98])].add(mx.array([[20], [-20]]) * weights[key][0])
    mx.eval(weights)
    mx.save_safetensors(str(folder / "model.safetensors"), weights)
    return folder


class Session:
    """Greedy decoding of `PROMPT`, which has run one plain step."""

    def __init__(self, path):
        folder = open_model_directory(path, path)
        model = load_model(folder, ALL_LAYERS, Precision(False, ""), lambda *_: None, lambda: False)
        self.drafter, stage = MtpDrafter(open_mtp_head(folder), model, 1024), Stage(model, ALL_LAYERS)
        self.drafter.hidden_states.attach(stage)
        runner = LocalModelRunner(stage)
        self._batch = BatchRunner(runner, 0, self.drafter.hidden_states)
        runner.fork(1, 0, 0)
        self.tokens = [*PROMPT, runner.prefill(1, mx.array([PROMPT]), True)().argmax().item()]
        self._batch.add(1, 1)
        assert self.propose(2) == [], "no hidden state has been seen"
        self.verify([])

    def propose(self, length):
        return self.drafter.propose(self.tokens, length, self._sample)

    def _sample(self, logits, _offset):
        self.last_logits = logits
        return logits.argmax().item()

    def verify(self, draft):
        sampled = self._batch.decode(mx.array([self.tokens[-1:] + draft]), len(draft))().argmax(-1).tolist()
        n_accepted = common_prefix_length(sampled, draft)
        if n_accepted < len(draft):
            self._batch.discard(len(draft) - n_accepted)
        self.tokens += sampled[: n_accepted + 1]
        return n_accepted


def split_qwen3_next_projections(weights, args):
    """Rearrange Qwen3-Next's fused projections, which are grouped by key head, into those of Qwen3.5."""
    n_heads, key_size = args.linear_num_key_heads, args.linear_key_head_dim
    for prefix in [key.removesuffix("qkvz.weight") for key in weights if key.endswith("in_proj_qkvz.weight")]:
        qkvz, ba = (mx.unflatten(weights[f"{prefix}{name}.weight"], 0, (n_heads, -1)) for name in ("qkvz", "ba"))
        q, k, vz = mx.split(qkvz, [key_size, 2 * key_size], axis=1)
        q, k, v, z, b, a = (part.flatten(0, 1) for part in (q, k, *mx.split(vz, 2, axis=1), *mx.split(ba, 2, axis=1)))
        parts = {"qkv": mx.concatenate([q, k, v]), "z": z, "b": b, "a": a}
        weights |= {f"{prefix}{name}.weight": value for name, value in parts.items()}


def load_library_models(path, name):
    """Return mlx-vlm's language model and drafter. Its Qwen3-Next cannot verify drafts, so its Qwen3.5 stands in."""
    config = json.loads((path / "config.json").read_text())
    splitter = import_mlx_vlm("speculative.drafters.mtp_split").get_mtp_splitter(source_config=config)
    drafter = splitter.load(path)
    language = import_mlx_vlm(f"models.{name.replace('qwen3_next', 'qwen3_5_moe')}.language")
    model = language.LanguageModel(drafter.config.text_config)
    weights = {
        key.removeprefix("language_model."): value for key, value in mx.load(str(path / "model.safetensors")).items()
    }
    if name == "qwen3_next":
        split_qwen3_next_projections(weights, drafter.config.text_config)
    model.load_weights([(key, weights[key]) for key, _ in tree_flatten(model.parameters())])
    model.eval()
    return model, drafter


@pytest.mark.parametrize(
    "name", sample(["qwen3_5", "qwen3_5_moe", "qwen3_next", "glm_moe_dsa"], "qwen3_5", rest=pytest.mark.numerics)
)
def test_drafts_equal_those_of_the_library(tmp_path, monkeypatch, name):
    session = Session(path := write_mtp_model(tmp_path / "m", name))
    *prefix, bonus = session.tokens
    drafts, logits, n_accepted = [], [], set()
    while len(drafts) < (20 if n_accepted >= {0, 2} else 80):
        drafts.append(session.propose(2))
        logits.append(session.last_logits)
        n_accepted.add(session.verify(drafts[-1]))
    assert n_accepted >= {0, 2}

    model, drafter = load_library_models(path, name)
    cache, expected, expected_logits, draft_block = model.make_cache(), [], [], type(drafter).draft_block

    def record(self, bonus, hidden, cache, size, sampler, *args, **options):
        def record_logits(logits):
            expected_logits.append(logits[0])
            return sampler(logits)

        draft = draft_block(self, bonus, hidden, cache, size, record_logits, *args, **options)
        expected.append(draft[0].tolist())
        return draft

    monkeypatch.setattr(type(drafter), "draft_block", record)
    positions = mx.arange(len(prefix))[None]
    hidden = model(mx.array([prefix]), cache=cache, return_hidden=True, position_ids=positions).hidden_states[-1]
    model._rope_deltas = mx.zeros((1, 1), mx.int32)
    rounds = import_mlx_vlm("speculative.mtp")._mtp_rounds(
        SimpleNamespace(language_model=model), drafter, cache, hidden[:, -1:], {}, first_bonus=bonus,
        prompt_tokens=mx.array([prefix[-1:]]), max_tokens=len(session.tokens) - len(prefix) + 3,
        sampler=lambda logits: logits.argmax(-1), draft_block_size=3,
    )  # fmt: skip
    tokens = [*prefix, bonus, *(token for token, _ in rounds)]
    assert (tokens[: len(session.tokens)], expected[: len(drafts)]) == (session.tokens, drafts)
    tolerance = QWEN_TOLERANCE if name.startswith("qwen") else TOLERANCE
    assert relative_error(mx.stack(logits).tolist(), mx.stack(expected_logits[: len(logits)]).tolist()) < tolerance


@pytest.mark.parametrize("name", sample(MTP_FAMILIES, "qwen3_5", rest=pytest.mark.numerics))
def test_head_catches_up_after_backing_off(tmp_path, name):
    resumed, fresh = Session(path := write_mtp_model(tmp_path / "m", name)), Session(path)
    for n_plain_steps in (0, 3, 1, 2):
        resumed.verify(resumed.propose(1))
        for _ in range(n_plain_steps):
            resumed.verify([])
    while len(fresh.tokens) < len(resumed.tokens):
        fresh.verify([])
    assert resumed.propose(2) == fresh.propose(2)
    assert mx.allclose(resumed.last_logits, fresh.last_logits, rtol=0, atol=2e-5)


@pytest.mark.numerics
@pytest.mark.parametrize("encoding", ["affine", "fp8"])
@pytest.mark.parametrize("name", MTP_LAYER_FAMILIES)
def test_quantized_head_layer_is_decoded(tmp_path, name, encoding):
    def load_parameters():
        to_float32(head := open_mtp_head(open_model_directory(path, path)))
        mx.eval(head.parameters())
        return dict(tree_flatten(head.parameters()))

    path = write_mtp_model(tmp_path / "m", name)
    expected, config = load_parameters(), json.loads((path / "config.json").read_text())
    mx.eval(weights := mx.load(str(path / "model.safetensors")))
    for key in [key for key in weights if key.startswith(HEAD_LAYER) and "_proj" in key and weights[key].ndim == 2]:
        if encoding == "fp8":
            weights |= {key: mx.to_fp8(weights[key] * 64), f"{key}_scale_inv": mx.full((1, 1), 1 / 64)}
        else:
            names = (key.removesuffix("weight") + part for part in ("weight", "scales", "biases"))
            weights.update(zip(names, mx.quantize(weights[key], 32, 8), strict=True))
    if encoding == "fp8":
        config["quantization_config"] = {"quant_method": "fp8", "weight_block_size": [128, 128]}
    else:  # A setting of the target's first layer must not reach the head.
        config["quantization"] = {"group_size": 64, "bits": 4, "model.layers.0.self_attn.o_proj": False}
    mx.save_safetensors(str(path / "model.safetensors"), weights)
    (path / "config.json").write_text(json.dumps(config))
    actual = load_parameters()
    assert actual.keys() == expected.keys()
    assert (
        0 < max((abs(actual[key] - value).max() / abs(value).max()).item() for key, value in expected.items()) < 2**-4
    )


@pytest.mark.parametrize(("name", "key"), [("qwen3_5", "mtp.fc.weight"), ("glm4_moe", HEAD_PROJECTION)])
def test_missing_or_mismatched_weights_are_named(tmp_path, name, key):
    def explain(path):
        with pytest.raises(EngineError) as caught:
            open_mtp_head(open_model_directory(path, path))
        assert caught.value.code == "bad_model"
        return str(caught.value)

    assert "plain has no MTP weights" in explain(write_tiny_model(tmp_path / "plain", name))
    file = write_mtp_model(tmp_path / "m", name) / "model.safetensors"
    mx.eval(weights := mx.load(str(file)))
    mx.save_safetensors(str(file), {other: value for other, value in weights.items() if other != key})
    assert "do not match its config.json" in explain(file.parent)
    (file.parent / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {key: "b.safetensors"}}))
    assert "rank 0 lacks b.safetensors" in explain(file.parent)


@pytest.mark.numerics
def test_first_rank_drafts_from_a_partial_download(tmp_path):
    path, first_layers = write_mtp_model(tmp_path / "m", "glm4_moe_lite"), FileSelection(range(1))
    weight_map = write_one_file_per_layer(path, mx.load(str(path / "model.safetensors")))
    for file, layers in layers_by_file(weight_map).items():
        if not first_layers.includes(file, layers):
            (path / file).unlink()
    assert len([*path.glob("*.safetensors")]) == 3, "the first layer, the head and the weights outside the layers"
    [layer] = open_mtp_head(open_model_directory(path, path)).decoder.layers
    assert mx.array_equal(layer.eh_proj.weight, mx.load(str(path / weight_map[HEAD_PROJECTION]))[HEAD_PROJECTION])


@pytest.mark.numerics
@pytest.mark.parametrize(
    ("name", "ranks", "strategy", "precision"),
    [
        ("qwen3_5", 2, "pipeline", "stored"),
        ("qwen3_5_moe", 2, "tensor", "stored"),
        ("glm4_moe_lite", 2, "pipeline", "auto"),
        ("glm4_moe_lite", 2, "tensor", "stored"),
        ("deepseek_v32", 2, "pipeline", "stored"),
        ("glm4_moe", 2, "tensor", "auto"),
        *((name, 1, "pipeline", "auto") for name in MTP_FAMILIES),
    ],
)
def test_runners_draft_with_the_head(tmp_path, name, ranks, strategy, precision):
    path = write_mtp_model(tmp_path / "m", name, mx.bfloat16 if precision == "auto" else mx.float32)
    sampling = {"temperature": 1, "seed": 1, "max_tokens": 12}
    fields = {"strategy": strategy, "model_card": card_from_folder(path, "m", "folder"), "draft": "mtp"}
    with ExitStack() as stack:
        child = partial(RunnerProcess, env=blas_environment(tmp_path, 1))
        group = RunnerGroup(stack, path, ranks, child=child, precisions=[precision] * ranks, **fields)
        group.submit("drafted", **sampling)
        assert group.done("drafted")[0].usage.draft_tokens
        group.submit_params("plain", make_chat_params(**sampling).model_copy(update={"benchmark": True}))
        group.done("plain")
        assert group.text("drafted") == group.text("plain")
        group.stop()
