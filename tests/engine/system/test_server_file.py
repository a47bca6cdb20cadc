"""`servers.toml`, as people write it."""

import pytest

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.system.server_file import expand_macros, read_server_file

SWAP_ENTRY = """[servers.big]
as = "qwen3-4b"
context = "32k"
vram = "6GiB"
ram = 0
command = '''
  # As in llama-swap's configuration
  llama-server --port ${PORT} \\
    -m "/models/my model.gguf"
    # --verbose
    --alias ${MODEL_ID}
'''
"""


def read(tmp_path, content, mode=0o600):
    path = tmp_path / "servers.toml"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    path.chmod(mode)
    return read_server_file(path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_command_of_llama_swap(tmp_path, encoding, newline):
    entry = read(tmp_path, SWAP_ENTRY.replace("\n", newline).encode(encoding))["big"]
    assert entry.command == [
        "llama-server",
        "--port",
        "${PORT}",
        "-m",
        "/models/my model.gguf",
        "--alias",
        "${MODEL_ID}",
    ]
    assert (entry.context, entry.vram, entry.ram) == (32768, 6 << 30, 0)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("${PORT}", "8080", "must give the server its port"),
        ("${MODEL_ID}", "${models_dir}", "unknown macro"),
        ('"6GiB"', "6", "servers.big.vram: expected a size"),
        ("context", "ctx", "servers.big.ctx: unknown key"),
        ('as = "qwen3-4b"', "", "servers.big.as: Field required"),
        ('.gguf"', ".gguf", "No closing quotation"),
        ("[servers.big]", "[servers.big", "invalid TOML"),
        ("servers.big", 'servers."a b"', "servers.a b"),
    ],
)
def test_mistake_is_named(tmp_path, old, new, message):
    with pytest.raises(BadDataError, match=message):
        read(tmp_path, SWAP_ENTRY.replace(old, new))


def test_file_that_others_can_change_is_refused(tmp_path):
    with pytest.raises(BadDataError, match="other users can change it"):
        read(tmp_path, SWAP_ENTRY, 0o664)


def test_value_of_a_macro_stays_text(monkeypatch):
    monkeypatch.setenv("WORDS", "a b ${PORT}")
    monkeypatch.setenv("HOME", "/home/me")
    assert expand_macros("~/${env.WORDS}:${PORT}", {"PORT": "1"}) == "/home/me/a b ${PORT}:1"
