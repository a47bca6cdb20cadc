"""Image input on tiny random models, compared with mlx-vlm."""

import base64
import sys
from contextlib import ExitStack
from functools import cache
from types import SimpleNamespace

import mlx.core as mx
import pytest
from PIL import Image

from exo_cli.engine.core.limits import MAX_INPUT_IMAGE_BYTES
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.vision import MAX_PATCHES, VISION_FAMILIES
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, PartialResponse
from exo_cli.engine.inference import EngineConfig, EngineError, GenerationResult, TextDelta, mlx_vlm_imports
from exo_cli.engine.inference.image_decoding import decode_image
from exo_cli.engine.inference.mlx.disk_cache import coordinator, keys
from exo_cli.engine.inference.mlx.engine import MlxEngine
from exo_cli.engine.inference.mlx.spec_decode.speculation import Drafter
from exo_cli.engine.inference.mlx.vision import encoder
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.image_markers import format_marker
from exo_cli.engine.runner.protocol import Step
from tests.engine.inference.rank_groups import RunnerGroup
from tests.engine.inference.tiny_models import LAYERS
from tests.engine.runner.child_harness import make_instance
from tests.support.tiers import sample_first
from tests.support.tiny_vlms import VLMS, encode_image, generate_reference, random_image, write_vlm

pytestmark = pytest.mark.filterwarnings("ignore:At least one mel filter")  # Gemma 4's audio processor
N_TOKENS, TEXT = 5, "Compare this:and that:Now!"
IMAGES = random_image(1), random_image(2, (40, 64), "JPEG")


@pytest.fixture(scope="module", autouse=True)
def disable_compile():
    mx.disable_compile()
    yield
    mx.enable_compile()


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return cache(lambda name: write_vlm(tmp_path_factory.mktemp("vlm") / name, name, quantized=name == "qwen3_5_moe"))


def load_engine(folder, **options):
    instance = make_instance("mlx", layers=LAYERS, draft="lookup")
    engine = MlxEngine(EngineConfig(instance, instance.shards[0], 1, "stored", folder.parent, **options), "")
    engine.load(folder, lambda *_: None, lambda: False)
    engine.warmup(lambda: False)
    return engine


def make_params(images=IMAGES, text=TEXT, *, optional=False, role="user", **fields):
    attached = [{"data": data, "offset": 13 + 9 * index, "optional": optional} for index, data in enumerate(images)]
    messages = [{"role": role, "content": text, "images": attached}]
    return ChatParams(messages=messages, sampling={"temperature": 0, "max_tokens": N_TOKENS}, top_logprobs=0, **fields)


def generate(engine, *requests):
    """Run requests concurrently. Return each one's usage and text deltas."""
    deltas, usages = [[] for _ in requests], [None] * len(requests)
    for index, params in enumerate(requests):
        engine.add_request(str(index), params, lambda: False)
    while None in usages:
        for task_id, output in engine.step():
            if isinstance(output, Exception):
                raise output
            if isinstance(output, GenerationResult):
                usages[int(task_id)] = output.usage
            elif isinstance(output, TextDelta):
                deltas[int(task_id)].append(output)
    return list(zip(usages, deltas, strict=True))


def to_scores(deltas):
    return [value for delta in deltas for entry in delta.logprobs for value in (entry.token, entry.logprob)]


@cache
def reference(folder, images=IMAGES, role="user"):
    """Return mlx-vlm's prompt length and scores for `make_params`."""
    prompt = f"[{role}]{TEXT}[assistant]".replace(":", ":" + VLMS[folder.name]["placeholder"], len(images))
    length, steps = generate_reference(folder, prompt, images, N_TOKENS)
    return length, pytest.approx([value for step in steps for value in step], abs=1e-4)


def test_every_family_has_a_tiny_model():
    assert VISION_FAMILIES.keys() <= VLMS.keys()


@pytest.mark.long
@pytest.mark.parametrize("name", VLMS)
@pytest.mark.sweep(4)
def test_logprobs_match_mlx_vlm(models, name, monkeypatch):
    monkeypatch.setattr(encoder, "_MAX_ATTENTION_SCORES", 1 << 15)
    [(usage, deltas)] = generate(load_engine(models(name)), make_params())
    assert (usage.prompt_tokens, to_scores(deltas)) == reference(models(name))


def assert_split_matches(folder, strategy, size):
    with ExitStack() as stack:
        group = RunnerGroup(stack, folder, size, strategy=strategy, precisions=["stored"] * size)
        group.submit("text", max_tokens=20)
        group.submit_params("image", make_params())
        done = group.done("image")[0]
        assert done.error is None
        texts = [text for report in group.children[0].reports if isinstance(report, Step) for text in report.texts]
        scores = to_scores(text for text in texts if text.task_id == "image")
        assert (done.usage.prompt_tokens, scores) == reference(folder)


@pytest.mark.long
def test_positions_and_deepstack_reach_the_next_rank(models):
    assert_split_matches(models("qwen3_vl"), "pipeline", 2)


@pytest.mark.numerics
@pytest.mark.parametrize("name", VISION_FAMILIES)
def test_pipeline_matches_mlx_vlm(models, name):
    assert_split_matches(models(name), "pipeline", 3)


@pytest.mark.numerics
@pytest.mark.parametrize("name", [name for name in VISION_FAMILIES if ARCHITECTURES[name].supports_tensor_parallel])
def test_tensor_parallelism_matches_mlx_vlm(models, name):
    assert_split_matches(models(name), "tensor", 2)


@pytest.mark.long
@pytest.mark.parametrize("name", ["qwen3_vl", "gemma3"])
def test_prefix_cache_keys_on_image_content(models, name, monkeypatch):
    engine, others = load_engine(models(name)), (random_image(3), IMAGES[1])
    generate(engine, make_params())
    [(usage, deltas)] = generate(engine, make_params(others))
    assert usage.cached_tokens < len("[user]" + TEXT)
    assert to_scores(deltas) == reference(models(name), others)[1]
    assert to_scores(deltas) != reference(models(name))[1]
    monkeypatch.delattr(encoder.VisionEncoder, "encode")
    [(_, deltas)] = generate(engine, make_params(others))
    assert to_scores(deltas) == reference(models(name), others)[1]


@pytest.mark.parametrize(
    "name", [pytest.param("qwen3_vl", marks=pytest.mark.long), pytest.param("gemma3", marks=pytest.mark.numerics)]
)
def test_migrated_request_restores_only_its_own_images_from_disk(models, name, monkeypatch, tmp_path):
    for module in (keys, coordinator):
        monkeypatch.setattr(module, "BLOCK_TOKENS", 8)

    def run(params):
        engine = load_engine(models(name), prefixes_folder=tmp_path, prefixes_bytes=1 << 30)
        [result] = generate(engine, params)
        engine.close()
        return result

    checkpoint, others = PartialResponse(request_id="r", seed=0), (random_image(3), IMAGES[1])
    tokens = [token for delta in run(make_params(checkpoint=checkpoint))[1] for token in delta.generated]
    usage, deltas = run(make_params(others))
    assert usage.cached_tokens < len("[user]" + TEXT)
    assert to_scores(deltas) == reference(models(name), others)[1]
    usage, deltas = run(make_params(checkpoint=checkpoint.model_copy(update={"tokens": tuple(tokens[:2])})))
    assert usage.cached_tokens >= usage.prompt_tokens - 16
    assert to_scores(deltas) == reference(models(name))[1]


@pytest.mark.long
def test_rows_of_a_batch_keep_their_own_positions(models):
    engine, variants = load_engine(models("qwen3_vl")), [IMAGES, IMAGES[1:], ()]
    for images, (usage, deltas) in zip(variants, generate(engine, *map(make_params, variants)), strict=True):
        [(_, alone)] = generate(engine, make_params(images))
        assert usage.tokens == N_TOKENS
        assert to_scores(deltas) == pytest.approx(to_scores(alone), abs=2e-5)


@pytest.mark.long
def test_migrated_request_continues_and_speculates(models, monkeypatch):
    folder, checkpoint = models("qwen3_vl"), PartialResponse(request_id="r", seed=0)
    [(_, deltas)] = generate(load_engine(folder), make_params(checkpoint=checkpoint))
    tokens = [token for delta in deltas for token in delta.generated]
    monkeypatch.setattr(Drafter, "is_promising", lambda _: True)
    monkeypatch.setattr(Drafter, "propose", lambda _: [tokens[2].token_id, 0])
    resumed = make_params(checkpoint=checkpoint.model_copy(update={"tokens": tuple(tokens[:1])}))
    [(usage, deltas)] = generate(load_engine(folder), resumed)
    assert usage.accepted_draft_tokens > 0
    assert to_scores(deltas) == reference(folder)[1]


@pytest.mark.long
def test_prompt_edge_cases(models):
    engine = load_engine(models("qwen3_vl"))

    def count(*args, **fields):
        return generate(engine, make_params(*args, count_only=True, **fields))[0][0].prompt_tokens

    [(_, deltas)] = generate(engine, make_params(role="system"))
    assert to_scores(deltas) == reference(models("qwen3_vl"), role="system")[1]
    assert count(text="<|image_pad|>" + TEXT) == count() + len("<|image_pad|>")
    note = "[image omitted: the image is not a PNG, JPEG, WebP or GIF file]"
    assert count(["YQ=="], optional=True) == count(()) + len(note)
    large = random_image(0, (1000, 1000))
    assert count([large]) - count(()) == pytest.approx(MAX_PATCHES / 4, rel=0.05)
    with pytest.raises(EngineError, match="the images take at least"):
        generate(engine, make_params([large]))
    with pytest.raises(EngineError, match="cannot read a 900x1 image"):
        count([random_image(0, (900, 1))])


@pytest.mark.long
def test_text_needs_no_extra(models, monkeypatch):
    folder = models("idefics3")
    monkeypatch.delitem(sys.modules, "mlx_vlm")
    monkeypatch.setattr(mlx_vlm_imports, "patches", SimpleNamespace(defer_package_init=lambda _: False))
    engine = load_engine(folder)
    assert generate(engine, make_params(()))[0][0].tokens == N_TOKENS
    with pytest.raises(EngineError, match="multimodal extra"):
        generate(engine, make_params())


@pytest.mark.parametrize(
    ("make_data", "message"),
    sample_first(
        [
            (lambda: "é", "not valid base64"),
            (lambda: random_image(0, image_format="TIFF"), "not a PNG"),
            (lambda: IMAGES[0][:400], "damaged"),
            (lambda: base64.b64encode(bytes(MAX_INPUT_IMAGE_BYTES + 1)).decode(), "larger than 10"),
            (lambda: encode_image(Image.new("1", (8000, 7000))), "more than 50 megapixels"),
        ]
    ),
)
def test_bad_image_is_rejected(make_data, message):
    with pytest.raises(EngineError, match=message):
        decode_image(make_data())


def test_image_is_decoded_as_a_viewer_shows_it():
    exif = Image.Exif()
    exif[0x0112] = 6  # Orientation: rotated by 90 degrees.
    assert decode_image(encode_image(Image.new("CMYK", (4, 2)), "JPEG", exif=exif)).size == (2, 4)
    assert decode_image(encode_image(Image.new("RGBA", (1, 1)))).getpixel((0, 0)) == (255, 255, 255)
    assert decode_image(encode_image(Image.new("I;16", (1, 1), 25701))).getpixel((0, 0)) == (100, 100, 100)


def test_template_that_accepts_only_strings_keeps_the_image():
    template = ChatTemplate("{% for message in messages %}{{ '>' + message.content }}{% endfor %}", {})
    assert template.render([ChatMessage(role="user", content=format_marker(0))]) == f">{format_marker(0)}"
