"""The identity of this machine's RAM."""

import hashlib
import platform
import uuid
from pathlib import Path

from exo_cli.engine.system.machine.macos_memory import boot_session_id
from exo_cli.engine.system.machine.resources import ROOT, memory_cgroup_id, read_text


def read_boot_id(root: Path = ROOT) -> str:
    """Return the kernel's random ID of this boot, or "" if it has none."""
    return read_text(root / "proc/sys/kernel/random/boot_id") or boot_session_id() or ""


def read_host_id(root: Path = ROOT) -> str:
    """Return an ID that two processes share if they draw on the same RAM. It changes with every boot.

    It hashes the kernel's random boot ID, which unlike the machine ID differs between clones of an image and is the
    same in all containers. It also hashes the cgroup that limits memory, so such a cgroup counts as a separate host.
    """
    identity = f"exo host {read_boot_id(root) or (platform.node(), uuid.getnode())} {memory_cgroup_id(root)}"
    return hashlib.sha256(identity.encode()).hexdigest()[:16]
