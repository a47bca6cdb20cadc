"""GGUF models in the caches of Ollama, LM Studio and Hugging Face."""

import json
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import BadDataError, NotFoundError, UnavailableError, UsageError
from exo_cli.engine.core.state import State
from exo_cli.engine.inference.llamacpp.part_names import link_parts
from exo_cli.engine.rpc.handlers.models import ModelImportHandlers
from exo_cli.engine.rpc.names import expand_alias
from exo_cli.engine.rpc.server import discard_event
from exo_cli.engine.store.gguf_reader import read_headers
from tests.engine.core.test_gguf import make_gguf
from tests.engine.inference.mlx.test_gguf_conversion import write_llama_gguf
from tests.engine.store.test_locations import make_store
from tests.support.fake_hub import COMMIT, sha256, write_stub_model

GGUF = make_gguf()
LM_STUDIO = ".lmstudio/models/org/Tiny-GGUF"
HUB = ".cache/huggingface/hub/models--org--Tiny-GGUF"
WEIGHT_LAYER = {"mediaType": "application/vnd.ollama.image.model", "digest": f"sha256:{sha256(GGUF)}"}


def write_file(path, content=GGUF):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def write_ollama_model(home, reference="registry.ollama.ai/library/tiny/3b", layers=(WEIGHT_LAYER,)):
    write_file(home / ".ollama/models/manifests" / reference, json.dumps({"layers": layers}).encode())
    return write_file(home / f".ollama/models/blobs/sha256-{sha256(GGUF)}")


@pytest.fixture
def node(tmp_path):
    return SimpleNamespace(node_id="a", state=State(), store=make_store(tmp_path))


async def locate(node, name):
    return node.store.model_path(await node.store.resolve(await expand_alias(node, name)))


@pytest.mark.parametrize("folder", [LM_STUDIO, f"{HUB}/snapshots/{COMMIT}"])
async def test_repository_files_are_listed_and_found_by_tag(node, tmp_path, folder):
    write_file(tmp_path / HUB / "refs/main", COMMIT.encode())
    q4, q8, *_ = (
        write_file(tmp_path / folder / f"{stem}.gguf")
        for stem in ("Tiny-Q4_K_M", "Q8_0/Tiny-Q8_0", "mmproj-F16", "._Tiny-Q4_K_M")
    )
    assert [model.name for model in node.store.models()] == ["org/Tiny-GGUF:Q4_K_M", "org/Tiny-GGUF:Q8_0"]
    for name in ("org/Tiny-GGUF:q8_0", "Tiny-GGUF:Q8_0", "https://hf.co/org/Tiny-GGUF/blob/main/Tiny-Q8_0.gguf"):
        assert await locate(node, name) == q8
    assert await locate(node, "org/Tiny-GGUF") == q4
    assert node.store.models(str(q8))[0].name == "org/Tiny-GGUF:Q8_0"
    for name in ("org/Tiny-GGUF:Q6_K", "org/Tiny-GGUF:Q8_0@v2"):
        with pytest.raises(UnavailableError, match="offline"):
            await locate(node, name)


async def test_incomplete_split_model_is_listed_but_not_used(node, tmp_path):
    write_file(tmp_path / LM_STUDIO / "Tiny-Q8_0-00001-of-00002.gguf")
    assert [model.missing for model in node.store.models()] == [("Tiny-Q8_0-00002-of-00002.gguf",)]
    with pytest.raises(UnavailableError, match="offline"):
        await locate(node, "org/Tiny-GGUF:Q8_0")


async def test_safetensors_win_without_a_tag(node, tmp_path):
    folder = write_stub_model(tmp_path / LM_STUDIO, **{"Tiny-Q8_0.gguf": GGUF})
    assert await locate(node, "org/Tiny-GGUF") == folder


@pytest.mark.parametrize(
    ("reference", "typed", "listed"),
    [
        ("registry.ollama.ai/library/tiny/3b", "tiny:3b", "ollama/tiny:3B"),
        ("registry.ollama.ai/library/tiny/latest", "tiny", "ollama/tiny"),
        ("registry.ollama.ai/library/smollm2/latest", "smollm2:latest", "ollama/smollm2"),
        ("registry.ollama.ai/ann/tiny/v1", "ann/tiny:v1", "ann/tiny:V1"),
        ("hf.co/org/Tiny-GGUF/Q8_0", "hf.co/org/Tiny-GGUF:Q8_0", "org/Tiny-GGUF:Q8_0"),
    ],
)
async def test_ollama_model_is_found_by_its_ollama_name_and_never_deleted(node, tmp_path, reference, typed, listed):
    blob = write_ollama_model(tmp_path, reference)
    assert [(model.name, model.location.kind) for model in node.store.models()] == [(listed, "ollama")]
    with pytest.raises(NotFoundError, match="another program manages"):
        node.store.remove(listed)
    assert await locate(node, typed) == blob
    assert node.store.verify(listed, lambda *_: None).intact == (blob.name,)


@pytest.mark.parametrize(
    "layers",
    [
        None,
        [1],
        [WEIGHT_LAYER | {"digest": "../manifests/registry.ollama.ai/library/tiny/3b"}],
        [WEIGHT_LAYER | {"digest": f"sha256:{'0' * 64}"}],
        [WEIGHT_LAYER, WEIGHT_LAYER],
    ],
)
def test_unusable_ollama_manifest_is_skipped(node, tmp_path, layers):
    write_ollama_model(tmp_path, layers=layers)
    assert node.store.models() == []


def write_split_ollama_model(home):
    """Store a GGUF model of three parts as Ollama does. Return the blobs and the layers."""
    files = sorted(write_llama_gguf(home / "source", split_max_tensors=1).parent.iterdir())
    contents = [file.read_bytes() for file in files]
    layers = [WEIGHT_LAYER | {"digest": f"sha256:{sha256(content)}"} for content in contents]
    write_ollama_model(home, layers=layers)
    return [write_file(home / f".ollama/models/blobs/sha256-{sha256(each)}", each) for each in contents], layers


async def test_ollama_model_in_several_parts_is_used_whole(node, tmp_path):
    blobs, _ = write_split_ollama_model(tmp_path)
    [model] = node.store.models()
    assert (model.name, model.total_bytes) == ("ollama/tiny:3B", sum(blob.stat().st_size for blob in blobs))
    assert await locate(node, "tiny:3b") == blobs[0]
    assert list(read_headers(blobs[0])) == blobs
    assert sorted(node.store.verify(model.name, lambda *_: None).intact) == sorted(blob.name for blob in blobs)

    await ModelImportHandlers(node).import_model({"path": str(blobs[0]), "model": "mine"}, discard_event)
    with ExitStack() as resources:
        for first_part in (link := link_parts(blobs[0], resources), await locate(node, "mine")):
            assert first_part.name.endswith("-00001-of-00003.gguf")
            assert [part.read_bytes() for part in read_headers(first_part)] == [blob.read_bytes() for blob in blobs]
    assert not link.parent.exists()


async def test_ollama_model_that_lacks_a_part_is_listed_but_not_used(node, tmp_path):
    blobs, _ = write_split_ollama_model(tmp_path)
    blobs[-1].unlink()
    assert [model.missing for model in node.store.models()] == [(blobs[-1].name,)]
    with pytest.raises((NotFoundError, UnavailableError)):
        await locate(node, "ollama/tiny:3b")


def test_ollama_models_that_share_only_their_first_part_are_not_mixed_up(tmp_path):
    blobs, layers = write_split_ollama_model(tmp_path)
    write_ollama_model(tmp_path, "registry.ollama.ai/library/tiny/tuned", [*layers[:2], WEIGHT_LAYER])
    with pytest.raises(ValueError, match="split GGUF"):
        read_headers(blobs[0])


async def test_blob_is_recognized_by_its_magic_bytes(node, tmp_path):
    blob = write_ollama_model(tmp_path)
    assert await locate(node, str(blob)) == blob
    await ModelImportHandlers(node).import_model({"path": str(blob), "model": "mine"}, discard_event)
    assert (await locate(node, "mine")).read_bytes() == GGUF
    with pytest.raises(BadDataError, match="neither"):
        await locate(node, str(write_file(blob.with_name("sha256-0"), b"a license")))


async def test_directory_stands_for_its_only_gguf_model(node, tmp_path):
    first = write_file(tmp_path / "dir/a.gguf")
    assert await locate(node, str(first.parent)) == first
    second = write_file(tmp_path / "dir/b.gguf")
    with pytest.raises(BadDataError) as caught:
        await locate(node, str(first.parent))
    assert caught.value.hints == (f"exo place {first}", f"exo place {second}")


async def test_missing_ollama_name_suggests_the_same_model(node):
    with pytest.raises((NotFoundError, UsageError)) as caught:
        await locate(node, "smollm2-135m")
    assert caught.value.hints == ("exo place smollm2",)


@pytest.mark.parametrize(
    ("name", "model"),
    [
        ("smollm2:135m", "HuggingFaceTB/SmolLM2-135M-Instruct"),
        ("smollm2:360m", "mlx-community/SmolLM2-360M-Instruct"),
        ("qwen3:4b", "mlx-community/Qwen3-4B-4bit"),
    ],
)
async def test_ollama_name_of_a_catalog_model_selects_it(node, name, model):
    with pytest.raises(UnavailableError, match=f"offline, and {model} is not in"):
        await locate(node, name)
