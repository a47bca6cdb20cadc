"""Each ordinary way for a model directory to be unusable gets its own cause and remedy."""

import errno
import json
import os
import shutil

import pytest

from exo_cli.engine.core.errors import AuthError, BadDataError, NotFoundError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.store import diagnosis, hashing
from exo_cli.engine.store.inventory import card_from_path
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.software.installation import hf_command
from tests.engine.store.test_store import make_store
from tests.support.fake_hub import COMMIT, WEIGHTS_FILE, make_safetensors, write_stub_model

WEIGHTS, INDEX = make_safetensors(5000), "model.safetensors.index.json"
POINTER = b"version https://git-lfs.github.com/spec/v1\noid sha256:%b\nsize 5074\n" % (b"a" * 64)
PAGE = b"\n<!DOCTYPE html>\n<html><title>Sign in</title>"
SHARDS = json.dumps({"weight_map": {str(i): f"model-{i}.safetensors" for i in range(6)}}).encode()
AGAIN = hf_command("download ORG/NAME")
CASES = {
    "lfs": ({WEIGHTS_FILE: POINTER}, "model.safetensors is a Git LFS pointer", "lfs pull"),
    "lfs shard": ({INDEX: SHARDS, WEIGHTS_FILE: None, "model-3.safetensors": POINTER}, "-3.safetensors is a", "lfs"),
    "lfs index": ({INDEX: POINTER}, f"{INDEX} is a Git LFS pointer", "lfs pull"),
    "empty": ({WEIGHTS_FILE: b""}, "model.safetensors is empty", AGAIN),
    "cut data": ({WEIGHTS_FILE: WEIGHTS[:-100]}, "is truncated: 100 B of", AGAIN),
    "cut header": ({WEIGHTS_FILE: WEIGHTS[:30]}, "is truncated inside its header", AGAIN),
    "appended": ({WEIGHTS_FILE: WEIGHTS + b"x" * 7}, "is 7 B longer than its header says", AGAIN),
    "preallocated": ({WEIGHTS_FILE: bytes(5074)}, "starts with zeros", AGAIN),
    "noise": ({WEIGHTS_FILE: WEIGHTS[100:]}, "has no valid safetensors header", AGAIN),
    "renamed pickle": ({WEIGHTS_FILE: b"PK\x03\x04" + WEIGHTS}, "is a PyTorch checkpoint", AGAIN),
    "html weights": ({WEIGHTS_FILE: PAGE}, "model.safetensors is a web page", AGAIN),
    "html config": ({"config.json": PAGE}, "config.json is a web page", AGAIN),
    "gated": ({WEIGHTS_FILE: b"Access to model a/b is restricted."}, "error message: 'Access to model a/b", AGAIN),
    "404": ({"config.json": b"Entry not found"}, "error message: 'Entry not found'", AGAIN),
    "shards": ({INDEX: SHARDS, WEIGHTS_FILE: None}, "model-2.safetensors and 3 more", f"{AGAIN} model-0.safetensors"),
    "comma": ({"config.json": b'{\n "a": 1,\n}'}, "config.json:2:8: invalid JSON: trailing comma", "+2 "),
    "comment": ({"tokenizer_config.json": b"{ // x\n}"}, "tokenizer_config.json:1:3: invalid JSON: comments", "+1 "),
    "cut index": ({INDEX: SHARDS[:16]}, f"{INDEX}:1:17: invalid JSON: unexpected end", "+1 "),
    "empty index": ({INDEX: b"{}"}, "lists no files", "ls -l"),
    "manifest": ({".exo-files.json": b"{"}, "download manifest", "rm "),
    "no tokenizer": ({"tokenizer.json": None}, "has no tokenizer", "from the base model"),
    "no config": ({"config.json": None}, "has weights but no config.json", f"{AGAIN} config.json"),
    "bin": ({WEIGHTS_FILE: None, "pytorch_model.bin": b"x"}, "only PyTorch weights", "save_pretrained"),
    "onnx": ({WEIGHTS_FILE: None, "model.onnx": b"x"}, "only ONNX weights", "exo models search"),
    "meta": ({"config.json": None, "params.json": b"{}"}, "Meta's or Mistral's own format", "exo models search"),
    "gguf": ({WEIGHTS_FILE: None, "m-Q4_0.gguf": b"GGUF"}, "has only GGUF weights", "m-Q4_0.gguf"),
    "other name": ({WEIGHTS_FILE: None, "consolidated.safetensors": WEIGHTS}, "has consolidated.safetensors", AGAIN),
    "browser suffix": ({"config.json": None, "config.json.txt": b"{}"}, "must be named config.json", "mv "),
    "browser copy": ({"tokenizer.json": None, "tokenizer (1).json": b"{}"}, "must be named tokenizer.json", "mv "),
    "wget": ({WEIGHTS_FILE: None, f"{WEIGHTS_FILE}?download=true": WEIGHTS}, "must be named model.safetensors", "mv "),
    "unfinished": ({WEIGHTS_FILE: None, f"{WEIGHTS_FILE}.crdownload": b"x"}, "has not finished", "wait"),
    "nothing": (dict.fromkeys(("config.json", "tokenizer.json", WEIGHTS_FILE)), "is empty", "exo place"),
}


@pytest.fixture
def folder(tmp_path):
    return write_stub_model(tmp_path / "m", **{WEIGHTS_FILE: WEIGHTS})


def refusal(path, error_type=BadDataError):
    with pytest.raises(error_type) as caught:
        card_from_path(path)
    assert caught.value.details["permanent"]
    return caught.value


@pytest.mark.parametrize(("changes", "cause", "remedy"), CASES.values(), ids=CASES)
def test_cause_and_remedy(folder, changes, cause, remedy):
    for name, content in changes.items():
        (folder / name).unlink() if content is None else (folder / name).write_bytes(content)
    error = refusal(folder)
    assert cause in error.message
    assert remedy in error.hints[0]


def test_unused_files_may_be_pointers(folder):
    for name in ("tokenizer.model", "pytorch_model.bin"):
        (folder / name).write_bytes(POINTER)
    assert card_from_path(folder).storage_bytes == len(WEIGHTS)
    assert diagnosis.diagnose_folder(folder) is None


@pytest.mark.parametrize("name", ["config.json", "tokenizer.json", WEIGHTS_FILE])
def test_snapshot_copied_without_its_blobs(folder, name):
    (folder / name).unlink()
    (folder / name).symlink_to("../../blobs/abc")
    assert refusal(folder).message == f"{folder / name} is a broken symlink to ../../blobs/abc"


def test_link_to_an_unmounted_disk(tmp_path):
    (tmp_path / "m").symlink_to(tmp_path / "disk" / "m")
    assert refusal(tmp_path / "m", NotFoundError).message.endswith(f"broken symlink to {tmp_path}/disk/m")


@pytest.mark.parametrize("method", ["open", "stat"])
def test_io_error_behind_a_link_is_not_a_broken_symlink(folder, method, monkeypatch):
    link = folder / "link"
    link.symlink_to(WEIGHTS_FILE)
    original = getattr(type(link), method)

    def fail(path, *arguments, **options):
        if path == link:
            raise OSError(errno.EIO, "Input/output error")
        return original(path, *arguments, **options)

    monkeypatch.setattr(type(link), method, fail)
    for diagnose in (diagnosis.diagnose_file, diagnosis.diagnose_path):
        assert diagnose(link).message == f"cannot read {link}: Input/output error"


def test_pipe_is_not_opened(folder):
    os.mkfifo(folder / "generation_config.json")
    assert "generation_config.json is not a regular file" in diagnosis.diagnose_folder(folder).message


@pytest.mark.parametrize("name", ["config.json", WEIGHTS_FILE])
def test_unreadable_file(folder, name, monkeypatch):
    """The tests may run as root, for whom file modes do not count."""
    path_open = type(folder).open

    def deny(path, *arguments, **options):
        if path.name == name:
            raise PermissionError(13, "Permission denied", str(path))
        return path_open(path, *arguments, **options)

    monkeypatch.setattr(type(folder), "open", deny)
    assert refusal(folder, AuthError).message == f"permission denied: the node cannot read {folder / name}"


def test_parent_lists_its_models(tmp_path):
    models = [write_stub_model(tmp_path / "runs" / name / "final") for name in "ab"]
    assert refusal(tmp_path).hints == tuple(f"exo place {model}" for model in models)


@pytest.mark.parametrize(
    ("name", "content", "cause", "remedy"),
    [
        ("m/model.safetensors", WEIGHTS, "is only one file of a model", "exo place /"),
        ("m.zip", b"PK", "is an archive", "unzip"),
        ("x.gguf", POINTER, "is a Git LFS pointer", "lfs pull"),
        ("x.gguf", PAGE, "is a web page", AGAIN),
    ],
    ids=["part", "archive", "lfs", "html"],
)
def test_single_file(folder, name, content, cause, remedy):
    (folder.parent / name).write_bytes(content)
    error = refusal(folder.parent / name)
    assert cause in error.message
    assert remedy in error.hints[0]


def test_hub_cache_folder_uses_its_snapshot(tmp_path):
    cache = tmp_path / "models--org--tiny"
    (cache / "blobs").mkdir(parents=True)
    assert refusal(cache).hints == ("exo place org/tiny  # downloads it",)
    first = write_stub_model(cache / "snapshots" / COMMIT, **{".gitattributes": b""})
    assert (card_from_path(cache).model_id, card_from_path(cache).path) == ("tiny", str(first))
    second = shutil.copytree(first, first.with_name("d" * 40))
    assert refusal(cache).hints == (f"exo place {first}", f"exo place {second}")
    (cache / "refs").mkdir()
    (cache / "refs" / "main").write_text(second.name)
    assert card_from_path(cache).path == str(second)
    (second / WEIGHTS_FILE).unlink()
    assert refusal(cache).hints[0].startswith(hf_command(f"download org/tiny {WEIGHTS_FILE} --revision {second.name}"))


@pytest.mark.parametrize("name", ["mine", "org/mine"])
async def test_damaged_copy_in_the_store_is_explained_by_name(tmp_path, name):
    (write_stub_model(tmp_path / "models" / name.replace("/", "--")) / WEIGHTS_FILE).write_bytes(POINTER)
    with pytest.raises(BadDataError, match="Git LFS pointer"):
        await make_store(tmp_path, EXO_OFFLINE="1").resolve(name)


@pytest.mark.parametrize(
    ("damaged", "removed"),
    [("org--tiny@v1", "org/tiny@v1"), ("org--tiny", "org/tiny"), ("copy", None), ("../org--tiny", None)],
)
def test_hint_deletes_only_the_download_at_fault(damaged, removed):
    models = find_paths().models
    manifest = {"repository": "org/tiny", "commit": COMMIT, "files": {WEIGHTS_FILE: len(WEIGHTS)}, "hashes": {}}
    manifest["hashes"][WEIGHTS_FILE] = "a" * 64
    for name in ("org--tiny", damaged):
        (models / name).mkdir(parents=True, exist_ok=True)
        (models / name / ".exo-files.json").write_text(json.dumps(manifest))
    (file := models / damaged / WEIGHTS_FILE).write_bytes(WEIGHTS[:-100])
    [hint] = diagnosis.diagnose_file(file).hints
    if removed:
        assert hint == f"exo models rm {quote(removed)} && exo models pull {quote(removed)}"
    else:
        download = f"download org/tiny {WEIGHTS_FILE} --revision {COMMIT} --local-dir {file.parent} --force-download"
        assert hint == hf_command(download)


def test_hint_for_a_wrong_checksum_deletes_only_a_cached_blob(tmp_path):
    link = tmp_path / WEIGHTS_FILE
    link.symlink_to(tmp_path / "other-model" / WEIGHTS_FILE)
    assert hashing._suggest_removal(link) == f"mv -i {link} {link}.damaged"
    link.unlink()
    link.symlink_to(blob := tmp_path / "models--org--tiny/blobs/a")
    assert hashing._suggest_removal(link) == f"rm {blob.resolve()}"
