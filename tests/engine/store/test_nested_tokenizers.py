"""A tokenizer or chat template in a subdirectory, as Qwen4 has them, reaches the runner however its model arrives."""

import json
import shutil

import pytest

from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.inference.mlx.loading.quantize import quantize_model
from exo_cli.engine.inference.model_capabilities import inspect_model
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.store.diagnosis import diagnose_folder
from exo_cli.engine.store.files import import_model_files, missing_files
from exo_cli.engine.store.integrity import list_model_files
from exo_cli.engine.store.removal import remove_model
from tests.engine.store.test_locations import make_store
from tests.support.fake_hub import FakeHub, serve_hub
from tests.support.tiny_architectures import write_tiny_model

TEMPLATE = "{% for message in messages %}nested {{ message.content }}{% endfor %}"
MOVED_FILES = {"template": (), "tokenizer": ("tokenizer.json", "tokenizer_config.json")}


@pytest.fixture(params=MOVED_FILES)
def model(request, tmp_path):
    folder = write_tiny_model(tmp_path / "source", "llama", narrow=True)
    config = json.loads((folder / "tokenizer_config.json").read_text())
    del config["chat_template"]
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    (compat := folder / "tokenizer-compat").mkdir()
    (compat / "chat_template.jinja").write_text(TEMPLATE)
    for name in MOVED_FILES[request.param]:
        (folder / name).rename(compat / name)
    return folder


def read_files(folder):
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def render_prompt(folder, model_type="llama"):
    tokenizer = load_tokenizer(folder, {"model_type": model_type})
    return tokenizer.decode(tokenizer.apply_chat_template([ChatMessage(role="user", content="hi")]))


def test_model_works_in_place(model):
    assert (missing_files(model), diagnose_folder(model)) == ([], None)
    assert render_prompt(model) == "nested hi"
    assert inspect_model(model)["template"] == TEMPLATE


@pytest.mark.long
def test_architecture_that_only_mlx_vlm_has(model):
    assert render_prompt(model, "qwen4_moe") == "nested hi"


def test_template_at_the_top_wins(model):
    (model / "chat_template.jinja").write_text(TEMPLATE.replace("nested", "top"))
    assert render_prompt(model) == "top hi"


def test_import_and_peers_get_the_files_that_a_runner_reads(model, tmp_path):
    (model / "additional_chat_templates").mkdir()
    (model / "additional_chat_templates" / "tool_use.jinja").write_text(TEMPLATE)
    expected = set(read_files(model))
    (model / "tokenizer-compat" / "notes.txt").write_text("private")
    import_model_files(model, copy := tmp_path / "copy", lambda *_: None)
    assert set(list_model_files(model)) == set(list_model_files(copy)) == expected
    assert not (copy / "tokenizer-compat" / "notes.txt").exists()
    remove_model("copy", [copy], confirmed=())
    assert not copy.exists()


@pytest.mark.long
def test_conversion_keeps_them(model, tmp_path):
    assert render_prompt(quantize_model(model, tmp_path / "quantized", bits=8)) == "nested hi"


@pytest.mark.long
async def test_download_gets_them(model, tmp_path):
    with serve_hub(FakeHub(files=read_files(model))) as hub:
        shutil.rmtree(model)
        store = make_store(tmp_path, EXO_OFFLINE="0", HF_ENDPOINT=hub.url)
        card = await store.resolve("org/tiny")
        assert TEMPLATE in await store.read_chat_templates(card)
        assert render_prompt(await store.fetch(card, lambda *_: None)) == "nested hi"
