"""Cluster secret file permissions and redaction."""

import os

import pytest

from exo_cli.engine.core.errors import AuthError, BadDataError, UsageError
from exo_cli.engine.core.protocol.secret import Secret, parse_secret
from exo_cli.engine.system.home import cluster_files
from exo_cli.engine.system.home.cluster_files import (
    archive_cluster_files,
    generate_secret,
    load_node_secret,
    read_secret,
    write_secret,
)
from exo_cli.engine.system.home.paths import find_paths

KEY = bytes(range(32))


def test_secret_round_trips_with_owner_only_permissions(tmp_path):
    file = tmp_path / "data" / "secret"
    assert read_secret(file) is None
    first, second = generate_secret(), generate_secret()
    for secret in (first, second):
        write_secret(file, secret)
        assert read_secret(file) == secret
        assert file.stat().st_mode & 0o777 == 0o600
    assert first != second


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o602])
def test_secret_accessible_to_other_users_is_rejected(tmp_path, mode):
    file = tmp_path / "secret"
    write_secret(file, Secret(KEY))
    file.chmod(mode)
    with pytest.raises(AuthError) as caught:
        read_secret(file)
    assert caught.value.hints == (f"chmod 600 {file}",)


@pytest.mark.parametrize("content", ["", "hello", "exo-secret-1-", Secret(KEY).text[:-2], "\N{SNOWMAN}", "x" * 5000])
def test_invalid_secret_error_omits_file_content(tmp_path, content):
    file = tmp_path / "secret"
    file.write_text(content, encoding="utf-8")
    file.chmod(0o600)
    with pytest.raises(BadDataError) as caught:
        read_secret(file)
    assert str(caught.value) == f"{file}: not a valid cluster secret"


def test_directory_at_secret_path_is_rejected(tmp_path):
    with pytest.raises(UsageError):
        read_secret(tmp_path)


def test_secret_is_redacted_in_repr_and_checks_key_length():
    secret = Secret(KEY)
    assert parse_secret(secret.text) == secret
    assert repr(secret) == f"<Secret {secret.fingerprint}>"
    assert secret.text not in repr(secret)
    with pytest.raises(ValueError, match="got 3"):
        Secret(b"abc")


def test_homes_of_one_user_share_a_private_key_that_outlasts_a_cluster(tmp_path, isolated_home):
    first, second = (find_paths({"EXO_HOME": str(tmp_path / name)}) for name in "ab")
    key = load_node_secret(first)
    [file] = isolated_home.rglob("user-key")
    assert (load_node_secret(second), file.stat().st_mode & 0o777) == (key, 0o600)
    write_secret(first.secret, generate_secret())
    assert load_node_secret(first) != key
    archive_cluster_files(first, "left")
    assert load_node_secret(first) == key


def test_node_that_loses_the_race_for_the_key_takes_the_winners(monkeypatch):
    keys = []

    def generate_while_another_node_starts():
        monkeypatch.setattr(cluster_files, "generate_secret", generate_secret)
        keys.append(load_node_secret(find_paths()))
        return generate_secret()

    monkeypatch.setattr(cluster_files, "generate_secret", generate_while_another_node_starts)
    assert [load_node_secret(find_paths())] == keys


@pytest.mark.parametrize("fault", ["unusable", "another user's"])
def test_home_has_its_own_key_if_the_users_directory_cannot_hold_it(monkeypatch, fault):
    paths = find_paths()
    shared = load_node_secret(paths)
    if fault == "unusable":
        monkeypatch.setenv("HOME", os.devnull)
    else:
        monkeypatch.setattr(os, "getuid", lambda: os.geteuid() + 1)
    assert shared != load_node_secret(paths) == read_secret(paths.data / "user-key")
