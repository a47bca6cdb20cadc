"""Protocols that 0.2.0 exported. They never applied to plugin engines, which get neither drafts nor other ranks."""

from typing import Protocol, runtime_checkable


@runtime_checkable
class SupportsDraftModel(Protocol):
    """Superseded by `EngineConfig.resources`."""

    draft_path: object


@runtime_checkable
class SupportsEncryptedRing(Protocol):
    """Superseded by `EngineConfig.resources`."""

    ring_key: object


@runtime_checkable
class SupportsRdma(Protocol):
    """Superseded by `EngineConfig.resources`."""

    rdma_devices: object
