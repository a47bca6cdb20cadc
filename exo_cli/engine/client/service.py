"""Run the node as a per-user service, without root: systemd on Linux, launchd on macOS.

The service file is a deterministic function of the options, so reinstalling an unchanged service leaves it alone.
"""

import os
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from exo_cli.engine.core.errors import ExitCode, FailedError
from exo_cli.engine.system.files import atomic_write
from exo_cli.engine.system.paths import Paths, made_folder, unusable

CALL_SECONDS = 60.0
STOP_SECONDS = 20
# Failures that a restart cannot fix: invalid options, directories or ports in use, a corrupt log.
_FINAL = (ExitCode.USAGE, ExitCode.CONFLICT, ExitCode.BAD_DATA)
# Variables that locate the node's files. None of them is secret.
_KEPT = ("EXO_HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME", "HF_HOME", "HF_ENDPOINT")


@dataclass(frozen=True, slots=True)
class Wanted:
    """The name, command line, environment and log file of a service."""

    name: str
    words: tuple[str, ...]
    environment: Mapping[str, str]
    output: Path


def wanted(paths: Paths, options: Sequence[str], environment: Mapping[str, str]) -> Wanted:
    """Build the spec of a service that runs the node with `options`. Each EXO_HOME gets its own service name."""
    # Deferred because it imports pydantic, which would slow down `exo node list`.
    from exo_cli.engine.core.ids import derived

    name = "exo" if paths.home is None else derived("exo", str(paths.home))
    # -P stops an exo_cli directory in the working directory from shadowing the package.
    argv = (sys.executable, "-P", "-m", "exo_cli", "node", "start", *options)
    inherited = {key: environment[key] for key in _KEPT if environment.get(key)}
    return Wanted(name, argv, inherited, paths.output())


class Service(Protocol):
    """A node service under a platform's service manager."""

    @property
    def wanted(self) -> Wanted:
        """The process that the service runs."""
        ...

    @property
    def file(self) -> Path:
        """The path of the service file."""
        ...

    @property
    def text(self) -> bytes:
        """The rendered service file."""
        ...

    @property
    def hints(self) -> tuple[str, ...]:
        """Commands to suggest after installation."""
        ...

    def start(self, *, changed: bool) -> None:
        """Enable and start the service, restarting it if its file `changed`. Raises FailedError."""
        ...

    def end(self) -> None:
        """Stop and disable the service. Raises FailedError."""
        ...

    def forget(self) -> None:
        """Notify the service manager that the service file was removed. Raises FailedError."""
        ...


def install(service: Service) -> bool:
    """Write the service file, start the service and return whether the file changed.

    A newly created file is removed if the service fails to start. Raises FailedError, UsageError or AuthError.
    """
    file = service.file
    is_new = not file.exists()
    try:
        changed = is_new or file.read_bytes() != service.text
        if changed:
            made_folder(service.wanted.output.parent)
            file.parent.mkdir(parents=True, exist_ok=True)
            atomic_write(file, service.text, temporary=file.with_name(f".{file.name}.{os.getpid()}"))
    except OSError as error:
        raise unusable(file, error, "cannot write") from None
    try:
        service.start(changed=changed)
    except FailedError:
        if is_new:
            file.unlink(missing_ok=True)
        raise
    return changed


def uninstall(service: Service) -> bool:
    """Stop and remove the service, and return whether it existed. Raises FailedError, UsageError or AuthError."""
    if not service.file.exists():
        return False
    service.end()
    try:
        service.file.unlink(missing_ok=True)
    except OSError as error:
        raise unusable(service.file, error, "cannot remove") from None
    service.forget()
    return True


def _call(*argv: str, may_fail: bool = False) -> bool:
    """Run systemctl or launchctl and return whether it succeeded. Raises FailedError."""
    try:
        result = subprocess.run(argv, capture_output=True, stdin=subprocess.DEVNULL, timeout=CALL_SECONDS, check=False)
    except FileNotFoundError:
        raise FailedError(f"{argv[0]}: command not found", "exo node start --detach") from None
    except subprocess.TimeoutExpired:
        raise FailedError(f"{' '.join(argv)} timed out after {CALL_SECONDS:.0f} s", " ".join(argv)) from None
    if result.returncode and not may_fail:
        output_lines = (result.stderr or result.stdout).decode(errors="replace").strip().splitlines()
        reason = output_lines[-1][:300] if output_lines else f"exited with code {result.returncode}"
        raise FailedError(f"{' '.join(argv)}: {reason}", "exo node service install --print", "exo node start --detach")
    return result.returncode == 0


# systemd -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Systemd:
    """A systemd user unit. `config` is the XDG_CONFIG_HOME directory."""

    wanted: Wanted
    config: Path

    @property
    def unit(self) -> str:
        """The systemd unit name."""
        return f"{self.wanted.name}.service"

    @property
    def file(self) -> Path:
        """The path of the unit file."""
        return self.config / "systemd" / "user" / self.unit

    @property
    def text(self) -> bytes:
        """The rendered unit file."""
        program, *argv = self.wanted.words
        # systemd expands `$` in arguments, but not in the program path.
        command = " ".join([_quoted(program), *(_quoted(arg).replace("$", "$$") for arg in argv)])
        lines = [
            "# Written by exo node service install.",
            "[Unit]",
            "Description=exo node",
            "Documentation=man:exo-node(1)",
            "",
            "[Service]",
            f"ExecStart={command}",
            *(f"Environment={_quoted(f'{key}={value}')}" for key, value in self.wanted.environment.items()),
            f"StandardOutput=append:{_plain(self.wanted.output)}",
            "StandardError=inherit",
            "Restart=on-failure",
            "RestartSec=5",
            f"RestartPreventExitStatus={' '.join(str(int(code)) for code in _FINAL)}",
            "# The node sees its runners out.",
            "KillMode=mixed",
            f"TimeoutStopSec={STOP_SECONDS}",
            "",
            "[Install]",
            "WantedBy=default.target",
        ]
        return "\n".join([*lines, ""]).encode()

    @property
    def hints(self) -> tuple[str, ...]:
        """The command that enables lingering, without which the service stops at the last logout."""
        return ("loginctl enable-linger  # to keep the node running after logout",)

    def start(self, *, changed: bool) -> None:
        """Enable and start the unit, restarting it if its file `changed`."""
        _call("systemctl", "--user", "daemon-reload")
        _call("systemctl", "--user", "enable", self.unit)
        _call("systemctl", "--user", "restart" if changed else "start", self.unit)

    def end(self) -> None:
        """Stop and disable the unit."""
        _call("systemctl", "--user", "disable", "--now", self.unit)

    def forget(self) -> None:
        """Make systemd reload its unit files."""
        _call("systemctl", "--user", "daemon-reload")


def _quoted(text: str) -> str:
    """Quote a unit file argument, escaping quotes, backslashes, specifiers and control characters."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    escaped = re.sub(r"[\x00-\x1f\x7f]", lambda match: f"\\x{ord(match[0]):02x}", escaped)
    return f'"{escaped}"' if re.search(r"[\s'\\\";]", escaped) or not escaped else escaped


def _plain(path: Path) -> str:
    """Escape specifiers in a path for a setting that does not support quoting."""
    return str(path).replace("%", "%%")


# launchd -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Launchd:
    """A launchd user agent. `library` is the ~/Library directory."""

    wanted: Wanted
    library: Path

    @property
    def label(self) -> str:
        """The launchd job label."""
        return f"cli.{self.wanted.name}.node"

    @property
    def _domain(self) -> str:
        return f"gui/{os.getuid()}"

    @property
    def file(self) -> Path:
        """The path of the agent's plist."""
        return self.library / "LaunchAgents" / f"{self.label}.plist"

    @property
    def text(self) -> bytes:
        """The rendered plist."""
        import plistlib

        output = str(self.wanted.output)
        return plistlib.dumps(
            {
                "Label": self.label,
                "ProgramArguments": list(self.wanted.words),
                "EnvironmentVariables": dict(self.wanted.environment),
                "RunAtLoad": True,
                "KeepAlive": {"SuccessfulExit": False},
                "ThrottleInterval": 10,
                "ExitTimeOut": STOP_SECONDS,
                "ProcessType": "Interactive",  # other process types are throttled
                "StandardOutPath": output,
                "StandardErrorPath": output,
            }
        )

    @property
    def hints(self) -> tuple[str, ...]:
        """No hints: an agent runs while its user is logged in."""
        return ()

    def start(self, *, changed: bool) -> None:
        """Load the agent, reloading it if its file `changed`."""
        is_loaded = _call("launchctl", "print", f"{self._domain}/{self.label}", may_fail=True)
        if is_loaded and changed:
            self.end()
        if not is_loaded or changed:
            _call("launchctl", "bootstrap", self._domain, str(self.file))

    def end(self) -> None:
        """Stop and unload the agent."""
        _call("launchctl", "bootout", f"{self._domain}/{self.label}", may_fail=True)

    def forget(self) -> None:
        """Do nothing: launchd retains no definition of an unloaded agent."""


def service_of(system: str, what: Wanted, environment: Mapping[str, str]) -> Service:
    """Return the launchd or systemd service for a `sys.platform` value."""
    home = Path.home()
    if system == "darwin":
        return Launchd(what, home / "Library")
    return Systemd(what, Path(environment.get("XDG_CONFIG_HOME") or home / ".config"))
