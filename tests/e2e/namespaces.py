"""A LAN of network namespaces. The switch is a namespace too, so the host's network is never changed or reachable."""

import ctypes
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import psutil
import pytest

from tests.e2e.cluster import Home

_IDS = count()
_CGROUPS = "/sys/fs/cgroup"


def run_ip(*argv: str) -> str:
    """Run `ip` and return its stdout. Raises CalledProcessError on failure."""
    return subprocess.run(("ip", *argv), check=True, capture_output=True, text=True, timeout=10).stdout


class Machine(Home):
    """A home whose commands run in a network namespace. `name` is also its port on the switch."""

    name = namespace = switch = ip = ""
    hidden_dir: Path | None = None
    """A directory that appears empty on this machine, which otherwise shares the host's files."""
    working_dir: Path | None = None
    hostname = ""
    boot_id = ""
    """A boot ID of its own makes exo take the machine for a separate host, which shares no memory or processor."""
    sees_cgroups = False
    """Whether programs can read their CPU quota. `ip netns exec` mounts a new /sys, which has no cgroups."""

    def _build_wrapper(self):
        argv = ()
        if self.working_dir:
            argv = ("env", "-C", str(self.working_dir), *argv)
        if self.hidden_dir:
            script = 'mount -t tmpfs none "$0" && exec "$@"'
            argv = ("unshare", "--mount", "sh", "-c", script, str(self.hidden_dir), *argv)
        if self.hostname:
            argv = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', self.hostname, *argv)
        if self.boot_id:
            if not (file := self._scratch / "boot_id").exists():
                file.write_text(self.boot_id)
            script = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'
            argv = ("unshare", "--mount", "sh", "-c", script, str(file), *argv)
        enter = "ip", "netns", "exec", self.namespace
        if self.sees_cgroups:
            (copy := self._scratch / "cgroups").mkdir(exist_ok=True)
            bind = "sh", "-c", 'mount --rbind "$0" "$1" && shift && exec "$@"'
            enter = ("unshare", "--mount", *bind, _CGROUPS, str(copy), *enter, *bind, str(copy), _CGROUPS)
        return (*enter, *argv)

    def set_address(self, host_number: int | None) -> None:
        """Replace the machine's IPv4 address, or only remove it."""
        run_ip("-n", self.namespace, "-4", "address", "flush", "dev", "eth0")
        self.ip = "" if host_number is None else f"10.77.0.{host_number}"
        if self.ip:
            run_ip("-n", self.namespace, "address", "add", f"{self.ip}/24", "dev", "eth0")

    def set_connected(self, is_connected: bool) -> None:
        """Make the switch forward or silently drop the machine's traffic. Its own link stays up."""
        run_ip(
            "-n", self.switch, "link", "set", "dev", self.name, *(("master", "br0") if is_connected else ("nomaster",))
        )

    def list_processes(self) -> list[psutil.Process]:
        """Return every process on the machine, including a detached node and its runners."""
        processes = []
        for pid in run_ip("netns", "pids", self.namespace).split():
            with suppress(psutil.NoSuchProcess):
                processes.append(psutil.Process(int(pid)))
        return processes

    def signal_all(self, signum: int) -> None:
        """Signal every process on the machine."""
        _signal_namespace(self.namespace, signum)


def _signal_namespace(namespace: str, signum: int) -> None:
    for pid in run_ip("netns", "pids", namespace).split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), signum)


@contextmanager
def _namespace() -> Iterator[str]:
    name = f"exo-{os.getpid()}-{next(_IDS)}"
    run_ip("netns", "add", name)
    try:
        yield name
    finally:
        _signal_namespace(name, signal.SIGKILL)
        run_ip("netns", "delete", name)


@contextmanager
def enter_namespace(name: str) -> Iterator[None]:
    """Make this thread create its sockets in a machine's network namespace."""
    libc = ctypes.CDLL(None)
    with Path("/proc/thread-self/ns/net").open() as own, Path("/run/netns", name).open() as other:
        assert libc.setns(other.fileno(), 0) == 0
        try:
            yield
        finally:
            assert libc.setns(own.fileno(), 0) == 0


@contextmanager
def create_isolated_machine(root: Path, *, forks: bool = False) -> Iterator[Machine]:
    """Yield a machine that has only loopback."""
    with _namespace() as namespace, closing(Machine(root / "exo", root / "scratch", forks=forks)) as machine:
        machine.namespace = namespace
        run_ip("-n", namespace, "link", "set", "lo", "up")
        yield machine


@contextmanager
def create_lan(root: Path, *names: str, cache: Path | None = None, forks: bool = False) -> Iterator[list[Machine]]:
    """Yield one machine per name, at 10.77.0.1 and up. Skips the test if namespaces are unavailable."""
    if shutil.which("ip") is None:
        pytest.skip("not run: needs ip (Debian package iproute2)")
    with ExitStack() as stack:
        machines = []
        try:
            switch = stack.enter_context(_namespace())
            run_ip("-n", switch, "link", "add", "br0", "up", "type", "bridge")
            for number, name in enumerate(names, 1):
                namespace = stack.enter_context(_namespace())
                machine = Machine(root / namespace, root / f"{namespace}-scratch", cache, forks=forks)
                stack.callback(machine.close)
                machine.name, machine.namespace, machine.switch = name, namespace, switch
                run_ip(
                    "-n",
                    switch,
                    "link",
                    "add",
                    "name",
                    name,
                    "up",
                    "type",
                    "veth",
                    "peer",
                    "name",
                    "eth0",
                    "netns",
                    namespace,
                )
                for device in ("lo", "eth0"):
                    run_ip("-n", namespace, "link", "set", device, "up")
                machine.set_connected(True)
                machine.set_address(number)
                machines.append(machine)
        except subprocess.CalledProcessError as error:
            pytest.skip(f"not run: needs network namespaces ({error.stderr.strip()})")
        yield machines
