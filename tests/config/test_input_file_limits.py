"""Oversized and deeply nested input files are rejected as bad data (exit 12)."""

import tomllib

import pytest

from exo_cli.config import settings
from exo_cli.config.input_files import load_json, load_toml
from exo_cli.engine.core.errors import BadDataError
from exo_serve.auth import read_keys


def read_toml(path):
    return load_toml(str(path), "--file", "hint")


def read_json(path):
    return load_json(str(path), "--tools", "hint")


@pytest.mark.parametrize("read", [settings.read_config, read_toml, read_json, read_keys])
def test_a_huge_file_is_rejected(tmp_path, read):
    with (tmp_path / "f").open("wb") as sparse:
        sparse.truncate(3 << 30)
    with pytest.raises(BadDataError, match="is larger than 4"):
        read(tmp_path / "f")


@pytest.mark.parametrize("read", [settings.read_config, read_toml])
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("x = " + "[" * 200 + "]" * 200, "levels deep"),
        ("x = " + "[" * 50_000, "levels deep"),
        ("x = " + "[" * 100_000, "keys and values"),
        ("a." * 30_000 + "a = 1", "parts"),
        ("[" + '"=#" . ' * 30_000 + "a]", "parts"),
        ("x = " + "9" * 5000, "digits"),
        ('x = "' + '\\"' * 100_000, "TOML"),
    ],
    ids=lambda value: value[:12],
)
def test_toml_beyond_the_limits_is_rejected(tmp_path, read, text, message):
    (tmp_path / "f").write_text(text)
    with pytest.raises(BadDataError, match=message):
        read(tmp_path / "f")


def test_dots_outside_keys_are_not_limited(tmp_path):
    dots = "a." * 50
    text = f"# {dots}\na = \"\\\"{dots}\"\nb = '''\n'{dots}''''\n'{dots}' = [{'1.5,' * 50}]\n"
    text += f'c = """\n""{dots}"""\n'
    (tmp_path / "f").write_text(text)
    assert read_toml(tmp_path / "f") == tomllib.loads(text)


@pytest.mark.parametrize("depth", [129, 100_000])
def test_deep_json_is_rejected(tmp_path, depth):
    (tmp_path / "f").write_text("[" * depth + "]" * depth)
    with pytest.raises(BadDataError, match="levels deep"):
        read_json(tmp_path / "f")


def test_a_byte_order_mark_is_not_part_of_the_first_key(tmp_path):
    (tmp_path / "f").write_text("key\n", "utf-8-sig")
    (tmp_path / "f").chmod(0o600)
    assert read_keys(tmp_path / "f") == ("key",)
