"""Keep the threads of a failed download from outliving their test."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from exo_cli.engine.store.hub import download


class _JoiningExecutor(ThreadPoolExecutor):
    def shutdown(self, wait=True, *, cancel_futures=False):
        super().shutdown(wait=True, cancel_futures=cancel_futures)


@pytest.fixture(autouse=True)
def join_download_threads(monkeypatch):
    """The hub process exits after the first failure. In a test's process, the other downloads would keep retrying."""
    monkeypatch.setattr(download, "ThreadPoolExecutor", _JoiningExecutor)
