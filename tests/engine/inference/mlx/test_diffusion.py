"""The diffusion engine against mlx-vlm called directly."""

import base64
import json
from contextlib import closing
from types import SimpleNamespace

import mlx.core as mx
import numpy as np
import pytest

pytest.importorskip("PIL")

from exo_cli.engine.core.images import Image, ImageProgress, parse_image_size
from exo_cli.engine.core.tasks import ImageParams
from exo_cli.engine.inference import EngineConfig, EngineError, GenerationResult, TextDelta
from exo_cli.engine.inference.mlx.diffusion.engine import DiffusionEngine
from exo_cli.engine.inference.mlx.diffusion.inputs import resolve_size
from exo_cli.engine.inference.mlx.diffusion.pipeline import flux2_variant
from exo_cli.engine.store.inventory import card_from_path
from tests.support.tiny_diffusion import library_pixels, pixels, write_flux2, write_source_image, write_z_image

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _restore_cache_limit():
    limit = mx.set_cache_limit(0)
    yield
    mx.set_cache_limit(limit)


def load(folder):
    instance = SimpleNamespace(model_card=card_from_path(folder), context_tokens=512)
    engine = DiffusionEngine(EngineConfig(instance, None, 1, "auto", folder))
    engine.load(folder, lambda *_: None, lambda: False)
    return closing(engine)


def run(engine, cancelled=lambda: False, **fields):
    engine.add_request(
        "t", ImageParams(**{"prompt": "a cat", "size": "64x64", "seed": 3, "steps": 2} | fields), cancelled
    )
    outputs = []
    while not outputs or not isinstance(outputs[-1], GenerationResult | Exception):
        outputs += [output for _, output in engine.step()]
    return outputs


def images(outputs):
    if isinstance(outputs[-1], Exception):
        raise outputs[-1]
    return [pixels(base64.b64decode(output.data)) for output in outputs if isinstance(output, Image)]


def test_flux2_generates_and_edits_like_the_library(tmp_path, monkeypatch):
    folder, source = write_flux2(tmp_path / "klein-4b", monkeypatch), write_source_image(tmp_path / "source.jpg")
    with load(folder) as engine:
        (edited,) = images(run(engine, image=base64.b64encode(source.read_bytes()).decode()))
        (generated,) = images(run(engine))
    options = {"seed": 3, "steps": 2, "width": 64, "height": 64}
    assert np.array_equal(generated, library_pixels(folder, "a cat", **options))
    assert np.array_equal(edited, library_pixels(folder, "a cat", source, **options))
    assert not np.array_equal(edited, generated)
    assert min(edited.std(), generated.std()) > 10, "blank images would match trivially"


def test_progress_cancellation_and_bad_requests(tmp_path):
    source = base64.b64encode(write_source_image(tmp_path / "source.png").read_bytes()).decode()
    with load(write_z_image(tmp_path / "model")) as engine:
        assert run(engine, iter([False, True]).__next__) == [TextDelta("", 0), GenerationResult("cancelled")]
        for fields in ({"steps": 1}, {"guidance": 4}, {"image": "AAAA"}, {"image": source[:400]}):
            assert run(engine, **fields)[-1].code == "bad_request"
        assert run(engine, size="512x512")[-1].code == "context_overflow"
        outputs = run(engine, image=source, size="auto", steps=5, report_progress=True)
    progress = [(output.step, output.steps) for output in outputs if isinstance(output, ImageProgress)]
    assert progress == [(0, 0), (1, 3), (2, 3), (3, 3)]
    assert images(outputs)[0].shape == (64, 80, 3)


@pytest.mark.parametrize("is_flux", [False, True])
def test_prompt_that_the_text_encoder_would_cut_is_refused(tmp_path, monkeypatch, is_flux):
    with load(write_flux2(tmp_path / "model", monkeypatch) if is_flux else write_z_image(tmp_path / "model")) as engine:
        error = run(engine, prompt="a cat " * 600)[-1]
    assert (error.code, "reads at most 512" in str(error)) == ("bad_request", True)


def test_tokenizer_code_is_never_run(tmp_path):
    folder = write_z_image(tmp_path / "model")
    (folder / "tokenizer/tokenizer_config.json").write_text(json.dumps({"auto_map": {"AutoTokenizer": ["a.B", None]}}))
    with pytest.raises(EngineError, match="remote tokenizer code"):
        load(folder)


@pytest.mark.parametrize(
    ("name", "config", "expected"),
    [
        ("mine@local-09b000000000", {"transformer": {"num_layers": 5}}, ("flux2-klein-4b", False)),
        ("org/FLUX.2-klein-base-4B", {"transformer": {"num_layers": 5}}, ("flux2-klein-base-4b", False)),
        ("mine", {"transformer": {"num_layers": 8}, "is_distilled": False}, ("flux2-klein-base-9b", False)),
        ("org/FLUX.2-klein-9b-kv", {"transformer": {"num_layers": 8}}, ("flux2-klein-9b", True)),
    ],
)
def test_flux2_variant(name, config, expected):
    variant = flux2_variant(name, config)
    assert (variant.name, variant.uses_reference_kv_cache) == expected


@pytest.mark.parametrize(
    ("source", "context", "expected"),
    [
        (None, 7168, (1024, 1024)),
        (None, 1024, (512, 512)),
        ((4032, 3024), 7168, (1168, 880)),
        ((10, 10), 7168, (256, 256)),
        ((9000, 10), 512, (512, 256)),
    ],
)
def test_auto_size(source, context, expected):
    assert resolve_size("auto", source, context, 256) == expected


@pytest.mark.parametrize("size", ["", "512", "500x500", "16x16", "2048x2048", "4096x64", "512x512\n"])
def test_invalid_size(size):
    with pytest.raises(ValueError, match=r"expected|must"):
        parse_image_size(size)


def test_transparent_source_is_edited_as_white(tmp_path):
    sources = []
    for color in ((0, 0, 0, 0), "white"):
        pytest.importorskip("PIL.Image").new("RGBA", (64, 64), color).save(tmp_path / "source.png")
        sources.append(base64.b64encode((tmp_path / "source.png").read_bytes()).decode())
    with load(write_z_image(tmp_path / "model")) as engine:
        assert np.array_equal(*(images(run(engine, image=source)) for source in sources))
