"""Resumable transfers from Xet storage, which serves the hub's large files in parallel chunks.

`hf_hub_download` writes to a new temporary file in each process and so cannot resume. This module uses the ordered
streams of its backend, `hf_xet`, which start at any offset.
"""

import os
from collections.abc import Generator
from datetime import timedelta
from functools import cache
from typing import Any

from huggingface_hub import constants

from exo_cli.engine.store.hub.endpoint import HubEndpoint
from exo_cli.engine.store.hub.retry import RetryPolicy, TransientError

# The default buffers take several GB, which placement may have reserved for models.
_BUFFER_SETTINGS = {
    "reconstruction.download_buffer_size": 256 << 20,
    "reconstruction.download_buffer_perfile_size": 64 << 20,
    "reconstruction.download_buffer_limit": 768 << 20,
}


def stream_xet_file(hub: HubEndpoint, file_hash: str, token_url: str, start: int, size: int) -> Generator[bytes]:
    """Yield a file's bytes from offset `start`. The hub token is sent only to `token_url`, which issues Xet tokens.

    Raises:
        TransientError: the transfer failed.
    """
    import hf_xet

    try:
        group = _session(hub.retry_policy).new_download_stream_group(
            token_refresh_url=token_url, token_refresh_headers=hub.headers
        )
        stream = group.download_stream(hf_xet.XetFileInfo(file_hash, size), start=start, end=size)
        try:
            yield from stream
        finally:
            stream.cancel()
    except (OSError, RuntimeError, ValueError) as error:
        # Leave out the error's message, which may contain signed URLs.
        raise TransientError(f"the Xet transfer failed ({type(error).__name__})") from None


@cache
def _session(policy: RetryPolicy) -> Any:
    """Create the session that all files share. HF_XET_* variables override these settings."""
    import hf_xet

    settings = {
        "client.connect_timeout": timedelta(seconds=policy.stall_seconds),
        "client.read_timeout": timedelta(seconds=policy.stall_seconds),
        "client.retry_base_delay": timedelta(seconds=policy.initial_backoff_seconds),
        "client.retry_max_attempts": 1,
        "telemetry.enabled": False,
        **({} if constants.HF_XET_HIGH_PERFORMANCE else _BUFFER_SETTINGS),
    }
    not_overridden = {
        key: value for key, value in settings.items() if f"HF_XET_{key.replace('.', '_').upper()}" not in os.environ
    }
    return hf_xet.XetSession(hf_xet.XetConfig().with_config(not_overridden))
