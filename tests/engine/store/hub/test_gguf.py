"""Hub URLs, GGUF tags, and GGUF repositories from lookup to deletion."""

import pytest

from exo_cli.engine.core.errors import BadDataError, NotFoundError, UsageError
from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.models.hub_names import normalize_hub_name
from exo_cli.engine.store.hub.endpoint import HubEndpoint
from exo_cli.engine.store.hub.gguf import select_gguf_paths
from exo_cli.engine.store.hub.metadata import fetch_card_metadata
from exo_cli.engine.store.models import ModelStore
from tests.engine.inference.mlx.test_gguf_conversion import write_llama_gguf
from tests.engine.store.hub.test_download import FAST_RETRIES
from tests.support.fake_hub import FakeHub, serve_hub

SPLIT = ["Q8_0/m-Q8_0-00001-of-00002.gguf", "Q8_0/m-Q8_0-00002-of-00002.gguf"]
SINGLE = ["m.q4_k_m.gguf", "m-UD-Q4_K_M.gguf", "m-UD-IQ1_S.gguf", "m-Q6_K_L.gguf", "m-BF16.gguf", "a-Q2_K.gguf"]
PATHS = [*SPLIT, *SINGLE, "b-Q2_K.gguf", "mmproj-F16.gguf", "m-Q5_0-00002-of-00002.gguf"]


@pytest.mark.parametrize(
    ("given", "name"),
    [
        ("https://huggingface.co/org/m/", "org/m"),
        ("https://huggingface.co/org/m?library=mlx", "org/m"),
        ("huggingface.co/org/m/tree/v2", "org/m@v2"),
        ("https://huggingface.co/org/m/blob/main/config.json", "org/m"),
        ("https://huggingface.co/org/m-GGUF/tree/main/Q8_0", "org/m-GGUF:Q8_0"),
        (f"https://hf.co/org/m-GGUF/resolve/v2/{SPLIT[1]}?download=true", "org/m-GGUF:Q8_0@v2"),
        ("hf.co/org/m:q4_k_m", "org/m:Q4_K_M"),
        ("hf://org/m:latest@v2", "org/m@v2"),
    ],
)
def test_hub_references_become_valid_names(given, name):
    assert normalize_hub_name(given) == name == normalize_hub_name(name)
    assert validate_model_name(name) is None


@pytest.mark.parametrize(
    "given", ["./m:a", "/org/m:a", "m:a", "org/m:", "org/m:..", "org/m:a/b", "hf.co/../m", "https://example.com/org/m"]
)
def test_other_strings_are_unchanged_and_are_not_names(given):
    assert normalize_hub_name(given) == given
    assert validate_model_name(given)


@pytest.mark.parametrize(
    ("tag", "paths"),
    [("", SINGLE[:1]), (":UD-Q4_K_M", [SINGLE[1]]), (":IQ1_S", [SINGLE[2]]), (":Q8_0", SPLIT)],
)
def test_tag_selects_files(tag, paths):
    assert select_gguf_paths(f"org/other{tag}", PATHS) == paths


@pytest.mark.parametrize("head", ["eagle3-m-Q8_0", "MTP/mtp-m-Q4_0", "m-dflash-Q4_K_M"])
@pytest.mark.parametrize("model", ["m-MXFP4.gguf", "m-Q8_0.gguf"])
def test_draft_head_is_selected_only_by_its_name(head, model):
    paths = [model, f"{head}.gguf"]
    assert select_gguf_paths("org/m", paths) == [model]
    assert select_gguf_paths(f"org/m:{head.rpartition('/')[2].upper()}", paths) == paths[1:]
    assert select_gguf_paths("org/m", paths[1:]) == paths[1:]
    with pytest.raises(NotFoundError, match=f"available: {model[2:-5]}, ."):
        select_gguf_paths("org/m:Q4_0", paths)


def test_model_that_includes_a_head_is_no_head():
    assert select_gguf_paths("org/m", ["m-MTP-Q8_0.gguf", "mtp-m-Q4_0.gguf"]) == ["m-MTP-Q8_0.gguf"]


@pytest.mark.parametrize("path", SINGLE)
def test_file_url_selects_that_file(path):
    assert select_gguf_paths(normalize_hub_name(f"hf.co/org/m-GGUF/blob/main/{path}"), PATHS) == [path]


@pytest.mark.parametrize(
    ("tag", "error_type", "message"),
    [
        ("F16", NotFoundError, "no F16 file .*BF16"),
        ("Q6_K", NotFoundError, "no Q6_K file .*Q6_K_L"),
        ("Q2_K", UsageError, "available: A-Q2_K, B-Q2_K"),
        ("Q5_0", BadDataError, "missing m-Q5_0-00001-of-00002.gguf"),
    ],
)
def test_unusable_tag_is_explained(tag, error_type, message):
    with pytest.raises(error_type, match=message):
        select_gguf_paths(f"org/m:{tag}", PATHS)


@pytest.mark.parametrize("content", [b"", b"<html>", b"GGUF\3\0\0\0"])
def test_invalid_header_fails_at_lookup(content):
    with serve_hub(FakeHub(files={"m.gguf": content})) as hub, pytest.raises(BadDataError, match=r"m\.gguf"):
        fetch_card_metadata(HubEndpoint(hub.url, None, FAST_RETRIES, print), "org/tiny")


@pytest.mark.long
async def test_split_gguf_has_the_same_card_before_and_after_download(tmp_path):
    source = write_llama_gguf(tmp_path / "source", split_max_tensors=1).parent
    parts = {file.name.replace("m-", "m-F32-"): file.read_bytes() for file in source.iterdir()}
    with serve_hub(FakeHub(files={f"F32/{name}": data for name, data in parts.items()} | {"m-Q8_0.gguf": b"x"})) as hub:
        store = ModelStore(tmp_path / "models", {"HOME": str(tmp_path), "HF_ENDPOINT": hub.url})
        card = await store.resolve("hf.co/org/tiny:f32")
        headers = await store.gguf_headers(card)
        assert (card.model_id, len(headers), store.find(card)) == ("org/tiny:F32", 3, None)
        file = await store.fetch(card, lambda *_: None)
    assert file == tmp_path / "models/org--tiny--F32" / min(parts)
    assert {part.name: part.read_bytes() for part in file.parent.glob("*.gguf")} == parts
    assert (await store.resolve("org/tiny:F32"), await store.gguf_headers(card)) == (card, headers)
    assert [(model.name, model.is_complete) for model in store.models()] == [("org/tiny:F32", True)]
    assert set(store.verify("org/tiny:F32", lambda *_: None).intact) == parts.keys()
    assert store.remove("org/tiny:f32") == [file.parent]
