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
from exo_cli.engine.system.paths import Paths, ensure_dir, path_error

COMMAND_TIMEOUT_SECONDS = 60.0
STOP_TIMEOUT_SECONDS = 20
# Failures that a restart cannot fix: invalid options, directories or ports in use, a corrupt log.
_NO_RESTART_EXIT_CODES = (ExitCode.USAGE, ExitCode.CONFLICT, ExitCode.BAD_DATA)
# Variables that locate the node's files. None of them is secret.
_INHERITED_ENV_VARS = (
    "EXO_HOME",
    "XDG_CACHE_HOME",
    "XDG_CONFIG_HOME",
    "XDG_DATA_HOME",
    "XDG_STATE_HOME",
    "HF_HOME",
    "HF_ENDPOINT",
)


@dataclass(frozen=True, slots=True)
class ServiceSpec:
    """The name, command line, environment and log file of a service."""

    name: str
    argv: tuple[str, ...]
    environment: Mapping[str, str]
    output: Path


def build_service_spec(paths: Paths, options: Sequence[str], environment: Mapping[str, str]) -> ServiceSpec:
    """Build the spec of a service that runs the node with `options`. Each EXO_HOME gets its own service name."""
    # Deferred because it imports pydantic, which would slow down `exo node list`.
    from exo_cli.engine.core.ids import derive_id

    name = "exo" if paths.home is None else derive_id("exo", str(paths.home))
    # -P stops an exo_cli directory in the working directory from shadowing the package.
    argv = (sys.executable, "-P", "-m", "exo_cli", "node", "start", *options)
    inherited = {key: environment[key] for key in _INHERITED_ENV_VARS if environment.get(key)}
    return ServiceSpec(name, argv, inherited, paths.output())


class Service(Protocol):
    """A node service under a platform's service manager."""

    @property
    def spec(self) -> ServiceSpec:
        """The process that the service runs."""
        ...

    @property
    def file(self) -> Path:
        """The path of the service file."""
        ...

    @property
    def content(self) -> bytes:
        """The rendered service file."""
        ...

    @property
    def hints(self) -> tuple[str, ...]:
        """Commands to suggest after installation."""
        ...

    def start(self, *, changed: bool) -> None:
        """Enable and start the service, restarting it if its file `changed`. Raises FailedError."""
        ...

    def stop(self) -> None:
        """Stop and disable the service. Raises FailedError."""
        ...

    def reload_definitions(self) -> None:
        """Notify the service manager that the service file was removed. Raises FailedError."""
        ...


def install_service(service: Service) -> bool:
    """Write the service file, start the service and return whether the file changed.

    A newly created file is removed if the service fails to start. Raises FailedError, UsageError or AuthError.
    """
    from exo_cli.engine.system.files import atomic_write  # imported lazily for start-up time

    file = service.file
    is_new = not file.exists()
    try:
        changed = is_new or file.read_bytes() != service.content
        if changed:
            ensure_dir(service.spec.output.parent)
            file.parent.mkdir(parents=True, exist_ok=True)
            atomic_write(file, service.content, temporary=file.with_name(f".{file.name}.{os.getpid()}"))
    except OSError as error:
        raise path_error(file, error, "cannot write") from None
    try:
        service.start(changed=changed)
    except FailedError:
        if is_new:
            file.unlink(missing_ok=True)
        raise
    return changed


def uninstall_service(service: Service) -> bool:
    """Stop and remove the service, and return whether it existed. Raises FailedError, UsageError or AuthError."""
    if not service.file.exists():
        return False
    service.stop()
    try:
        service.file.unlink(missing_ok=True)
    except OSError as error:
        raise path_error(service.file, error, "cannot remove") from None
    service.reload_definitions()
    return True


def _run_service_command(*argv: str, may_fail: bool = False) -> bool:
    """Run systemctl or launchctl and return whether it succeeded. Raises FailedError."""
    try:
        result = subprocess.run(
            argv, capture_output=True, stdin=subprocess.DEVNULL, timeout=COMMAND_TIMEOUT_SECONDS, check=False
        )
    except FileNotFoundError:
        raise FailedError(f"{argv[0]}: command not found", "exo node start --detach") from None
    except subprocess.TimeoutExpired:
        raise FailedError(f"{' '.join(argv)} timed out after {COMMAND_TIMEOUT_SECONDS:.0f} s", " ".join(argv)) from None
    if result.returncode and not may_fail:
        output_lines = (result.stderr or result.stdout).decode(errors="replace").strip().splitlines()
        reason = output_lines[-1][:300] if output_lines else f"exited with code {result.returncode}"
        raise FailedError(f"{' '.join(argv)}: {reason}", "exo node service install --print", "exo node start --detach")
    return result.returncode == 0


# systemd -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SystemdService:
    """A systemd user unit. `config` is the XDG_CONFIG_HOME directory."""

    spec: ServiceSpec
    config: Path

    @property
    def unit(self) -> str:
        """The systemd unit name."""
        return f"{self.spec.name}.service"

    @property
    def file(self) -> Path:
        """The path of the unit file."""
        return self.config / "systemd" / "user" / self.unit

    @property
    def content(self) -> bytes:
        """The rendered unit file."""
        program, *argv = self.spec.argv
        # systemd expands `$` in arguments, but not in the program path.
        command = " ".join(
            [_quote_systemd_argument(program), *(_quote_systemd_argument(arg).replace("$", "$$") for arg in argv)]
        )
        lines = [
            "# Written by exo node service install.",
            "[Unit]",
            "Description=exo node",
            "Documentation=man:exo-node(1)",
            "",
            "[Service]",
            f"ExecStart={command}",
            *(
                f"Environment={_quote_systemd_argument(f'{key}={value}')}"
                for key, value in self.spec.environment.items()
            ),
            f"StandardOutput=append:{_escape_systemd_path(self.spec.output)}",
            "StandardError=inherit",
            "Restart=on-failure",
            "RestartSec=5",
            f"RestartPreventExitStatus={' '.join(str(int(code)) for code in _NO_RESTART_EXIT_CODES)}",
            "# The node stops its own runners.",
            "KillMode=mixed",
            f"TimeoutStopSec={STOP_TIMEOUT_SECONDS}",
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
        _run_service_command("systemctl", "--user", "daemon-reload")
        _run_service_command("systemctl", "--user", "enable", self.unit)
        _run_service_command("systemctl", "--user", "restart" if changed else "start", self.unit)

    def stop(self) -> None:
        """Stop and disable the unit."""
        _run_service_command("systemctl", "--user", "disable", "--now", self.unit)

    def reload_definitions(self) -> None:
        """Make systemd reload its unit files."""
        _run_service_command("systemctl", "--user", "daemon-reload")


def _quote_systemd_argument(text: str) -> str:
    """Quote a unit file argument, escaping quotes, backslashes, specifiers and control characters."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    escaped = re.sub(r"[\x00-\x1f\x7f]", lambda match: f"\\x{ord(match[0]):02x}", escaped)
    return f'"{escaped}"' if re.search(r"[\s'\\\";]", escaped) or not escaped else escaped


def _escape_systemd_path(path: Path) -> str:
    """Escape specifiers in a path for a setting that does not support quoting."""
    return str(path).replace("%", "%%")


# launchd -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class LaunchdService:
    """A launchd user agent. `library` is the ~/Library directory."""

    spec: ServiceSpec
    library: Path

    @property
    def label(self) -> str:
        """The launchd job label."""
        return f"cli.{self.spec.name}.node"

    @property
    def _domain(self) -> str:
        return f"gui/{os.getuid()}"

    @property
    def file(self) -> Path:
        """The path of the agent's plist."""
        return self.library / "LaunchAgents" / f"{self.label}.plist"

    @property
    def content(self) -> bytes:
        """The rendered plist."""
        import plistlib

        output = str(self.spec.output)
        return plistlib.dumps(
            {
                "Label": self.label,
                "ProgramArguments": list(self.spec.argv),
                "EnvironmentVariables": dict(self.spec.environment),
                "RunAtLoad": True,
                "KeepAlive": {"SuccessfulExit": False},
                "ThrottleInterval": 10,
                "ExitTimeOut": STOP_TIMEOUT_SECONDS,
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
        is_loaded = _run_service_command("launchctl", "print", f"{self._domain}/{self.label}", may_fail=True)
        if is_loaded and changed:
            self.stop()
        if not is_loaded or changed:
            _run_service_command("launchctl", "bootstrap", self._domain, str(self.file))

    def stop(self) -> None:
        """Stop and unload the agent."""
        _run_service_command("launchctl", "bootout", f"{self._domain}/{self.label}", may_fail=True)

    def reload_definitions(self) -> None:
        """Do nothing: launchd retains no definition of an unloaded agent."""


def create_service(platform: str, spec: ServiceSpec, environment: Mapping[str, str]) -> Service:
    """Return the launchd or systemd service for a `sys.platform` value."""
    home = Path.home()
    if platform == "darwin":
        return LaunchdService(spec, home / "Library")
    return SystemdService(spec, Path(environment.get("XDG_CONFIG_HOME") or home / ".config"))
