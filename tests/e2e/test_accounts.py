"""A node derives each account's cache salt, which outlasts a restart."""

import pytest

from tests.e2e.cluster import wait_until
from tests.support.tiny_architectures import write_tiny_model


@pytest.mark.long
def test_account_alone_selects_the_cache(new_home, tmp_path):
    home = new_home(cache=tmp_path / "cache")  # Other tests' nodes write and evict prefixes in the shared one.
    model = write_tiny_model(tmp_path / "m", "llama")
    home.start("--save-prefixes", "1GB")

    def is_cached(**params):
        request = {"messages": [{"role": "user", "content": "a secret " * 9}], "sampling": {"max_tokens": 1, "seed": 1}}
        return home.call("chat", deadline_seconds=120, **request, **params)["item"]["usage"]["cached_tokens"] > 0

    home.exo("place", model, seconds=200).ok()
    assert not is_cached(client="exo chat")
    assert is_cached(client="exo batch", background=True)
    assert not is_cached(account_id="guest", background=True)
    assert is_cached(account_id="guest", user_id="another user")
    wait_until(lambda: len(list(home.path.glob("cache/prefixes/*/[!.]*"))) >= 4, "both accounts' files")
    home.exo("node", "restart", seconds=200).ok()
    home.exo("place", model, seconds=200).ok()
    assert [is_cached(account_id=account) for account in ("other", "guest", None)] == [False, True, True]
