"""The file with the secret of a cluster: who may read it, and what never shows."""

import pytest

from exo_cli.engine.core.errors import AuthError, BadDataError, UsageError
from exo_cli.engine.core.protocol.secret import Secret, parse_secret
from exo_cli.engine.system.cluster_files import generate_secret, read_secret, write_secret

KEY = bytes(range(32))


def test_a_secret_is_kept_for_its_owner_alone(tmp_path):
    file = tmp_path / "data" / "secret"
    assert read_secret(file) is None
    first, second = generate_secret(), generate_secret()
    for secret in (first, second):
        write_secret(file, secret)
        assert read_secret(file) == secret
        assert file.stat().st_mode & 0o777 == 0o600
    assert first != second


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o602])
def test_one_that_others_can_read_or_write_is_refused(tmp_path, mode):
    file = tmp_path / "secret"
    write_secret(file, Secret(KEY))
    file.chmod(mode)
    with pytest.raises(AuthError) as refused:
        read_secret(file)
    assert refused.value.hints == (f"chmod 600 {file}",)


@pytest.mark.parametrize("written", ["", "hello", "exo-secret-1-", Secret(KEY).text[:-2], "\N{SNOWMAN}", "x" * 5000])
def test_what_is_none_is_not_shown(tmp_path, written):
    file = tmp_path / "secret"
    file.write_text(written, encoding="utf-8")
    file.chmod(0o600)
    with pytest.raises(BadDataError) as refused:
        read_secret(file)
    assert str(refused.value) == f"{file}: it holds no secret of a cluster"


def test_a_folder_in_its_place(tmp_path):
    with pytest.raises(UsageError):
        read_secret(tmp_path)


def test_it_shows_in_no_message():
    secret = Secret(KEY)
    assert parse_secret(secret.text) == secret
    assert repr(secret) == f"<Secret {secret.fingerprint}>"
    assert secret.text not in repr(secret)
    with pytest.raises(ValueError, match="not 3"):
        Secret(b"abc")
