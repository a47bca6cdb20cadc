"""Run the node as a service of the current user: a systemd user unit, a launchd agent or a launchd daemon.

The service file is a deterministic function of the options, so reinstalling an unchanged service leaves it alone.
"""

import getpass
import os
import pwd
import re
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

from exo_cli.engine.client.daemon import NODE_ARGV, START_TIMEOUT_SECONDS, build_startup_error, try_connect
from exo_cli.engine.client.endpoint import local_endpoint
from exo_cli.engine.core.errors import ExitCode, FailedError, UsageError, WaitTimeoutError
from exo_cli.engine.system.home.paths import Paths, ensure_dir, is_missing, path_error
from exo_cli.engine.system.node_environment import select_service_variables
from exo_cli.engine.system.waits import waiting_for
from exo_cli.engine.system.working_directory import make_paths_absolute

COMMAND_TIMEOUT_SECONDS = 60.0
STOP_TIMEOUT_SECONDS = 20
_POLL_SECONDS = 0.5
_BOOTSTRAP_RETRIES = 3
# Failures that a restart cannot fix. A usage error is not one: at boot, the address of --listen may not exist yet.
_NO_RESTART_EXIT_CODES = (ExitCode.CONFLICT, ExitCode.BAD_DATA)
_LINGERING_USERS = Path("/var/lib/systemd/linger")
SYSTEM_LIBRARY = Path("/Library")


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
    variables = make_paths_absolute(select_service_variables(environment))
    return ServiceSpec(name, (*NODE_ARGV, *options), variables, paths.output)


@dataclass(frozen=True)
class Service(ABC):
    """A node service under a platform's service manager. Its methods raise OSError or FailedError."""

    spec: ServiceSpec
    signature: ClassVar[bytes]
    """What the file of every release contains, and one written by hand does not."""

    @property
    @abstractmethod
    def file(self) -> Path: ...

    @property
    @abstractmethod
    def content(self) -> bytes: ...

    def write_file(self) -> None:
        from exo_cli.engine.system.filesystem.files import atomic_write  # imported lazily for start-up time

        self.file.parent.mkdir(parents=True, exist_ok=True)
        temporary = self.file.with_name(f".{self.file.name}.{os.getpid()}")
        atomic_write(self.file, self.content, temporary=temporary, fsync=True)

    def remove_file(self) -> None:
        self.file.unlink(missing_ok=True)

    @abstractmethod
    def start(self, *, changed: bool) -> None:
        """Enable and start the service, restarting it if its file `changed`."""

    @abstractmethod
    def stop(self) -> None:
        """Stop and disable the service."""

    @abstractmethod
    def is_running(self) -> bool: ...

    @waiting_for("the node to start")
    def wait_until_ready(self) -> None:
        """Wait until the node responds. A service manager reports success as soon as it has forked."""
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while (client := try_connect(local_endpoint())) is None:
            time.sleep(_POLL_SECONDS)
            if not self.is_running():
                raise build_startup_error(self.spec.output, "the service's node exited", ExitCode.FAILED)
            if time.monotonic() > deadline:
                raise WaitTimeoutError(f"the node is still starting after {START_TIMEOUT_SECONDS:g} s", "exo node logs")
        client.close()


def install_service(service: Service) -> bool:
    """Write the service file, start the service and return whether the file changed.

    A newly created file is removed if the service fails to start. Raises FailedError, UsageError or AuthError.
    """
    from exo_cli.engine.system.filesystem.files import check_replaceable

    file = service.file
    is_new = not file.exists()
    try:
        check_replaceable(file, service.signature)
        changed = is_new or file.read_bytes() != service.content
        if changed:
            ensure_dir(service.spec.output.parent)
            service.write_file()
    except OSError as error:
        raise path_error(file, error, "cannot write") from None
    try:
        service.start(changed=changed)
        service.wait_until_ready()
    except FailedError:
        if is_new:
            with suppress(FailedError):
                service.stop()
            service.remove_file()
        raise
    return changed


def uninstall_service(service: Service) -> bool:
    """Stop and remove the service, and return whether it existed. Raises FailedError, UsageError or AuthError."""
    from exo_cli.engine.system.filesystem.files import check_replaceable

    if is_missing(service.file):
        return False
    try:
        check_replaceable(service.file, service.signature)
        service.stop()
        service.remove_file()
    except OSError as error:
        raise path_error(service.file, error, "cannot remove") from None
    return True


@waiting_for("the service manager")
def _run_service_command(*argv: str, may_fail: bool = False) -> bytes | None:
    """Run a command of the service manager and return its output. A failure raises FailedError, or returns None."""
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
    return None if result.returncode else result.stdout


# systemd -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class SystemdService(Service):
    """A systemd user unit. `config` is the XDG_CONFIG_HOME directory."""

    config: Path
    signature = b"# Written by exo node service install."

    @property
    def unit(self) -> str:
        return f"{self.spec.name}.service"

    @property
    def file(self) -> Path:
        return self.config / "systemd" / "user" / self.unit

    @property
    def content(self) -> bytes:
        program, *argv = self.spec.argv
        # systemd expands `$` in arguments, but not in the program path.
        arguments = [_quote_systemd_argument(arg).replace("$", "$$") for arg in argv]
        command = " ".join([_quote_systemd_argument(program), *arguments])
        assignments = [_quote_systemd_argument(f"{key}={value}") for key, value in self.spec.environment.items()]
        lines = [
            self.signature.decode(),
            "[Unit]",
            "Description=exo node",
            "Documentation=man:exo-node(1)",
            "",
            "[Service]",
            f"ExecStart={command}",
            *(f"Environment={assignment}" for assignment in assignments),
            f"StandardOutput=append:{str(self.spec.output).replace('%', '%%')}",  # does not support quoting
            "StandardError=inherit",
            "Restart=on-failure",
            "RestartSec=5",
            f"RestartPreventExitStatus={' '.join(str(int(code)) for code in _NO_RESTART_EXIT_CODES)}",
            "# The node stops its own runners.",
            "KillMode=mixed",
            "# The node outlives a runner that the kernel kills for memory.",
            "OOMPolicy=continue",
            f"TimeoutStopSec={STOP_TIMEOUT_SECONDS}",
            "",
            "[Install]",
            "WantedBy=default.target",
        ]
        return "\n".join([*lines, ""]).encode()

    def start(self, *, changed: bool) -> None:
        _run_service_command("systemctl", "--user", "daemon-reload")
        _run_service_command("systemctl", "--user", "enable", self.unit)
        _run_service_command("systemctl", "--user", "restart" if changed else "start", self.unit)

    def stop(self) -> None:
        _run_service_command("systemctl", "--user", "disable", "--now", self.unit)

    def is_running(self) -> bool:
        return _run_service_command("systemctl", "--user", "is-active", self.unit, may_fail=True) is not None

    def remove_file(self) -> None:
        super().remove_file()
        with suppress(FailedError):  # The file is also removed because systemd is unavailable.
            _run_service_command("systemctl", "--user", "daemon-reload")


def enable_lingering() -> None:
    """Have systemd run this user's services from boot, and after logout. Raises FailedError."""
    if not (_LINGERING_USERS / getpass.getuser()).exists():
        _run_service_command("loginctl", "--no-ask-password", "enable-linger", str(os.getuid()))


def _quote_systemd_argument(text: str) -> str:
    """Quote a unit file argument, escaping quotes, backslashes, specifiers and control characters."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    escaped = re.sub(r"[\x00-\x1f\x7f]", lambda match: f"\\x{ord(match[0]):02x}", escaped)
    needs_quotes = not escaped or re.search(r"[\s'\\\";]", escaped)
    return f'"{escaped}"' if needs_quotes else escaped


# launchd -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class LaunchdService(Service):
    """A launchd user agent. `library` is the ~/Library directory."""

    library: Path
    signature = b"<string>exo_cli</string>"

    @property
    def label(self) -> str:
        return f"cli.{self.spec.name}.node"

    @property
    def _domain(self) -> str:
        return f"gui/{os.getuid()}"

    @property
    def file(self) -> Path:
        return self.library / "LaunchAgents" / f"{self.label}.plist"

    @property
    def content(self) -> bytes:
        import plistlib

        return plistlib.dumps(self._properties())

    def _properties(self) -> dict[str, object]:
        output = str(self.spec.output)
        return {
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

    def _launchctl(self, *argv: str, may_fail: bool = False) -> bytes | None:
        return _run_service_command("launchctl", *argv, may_fail=may_fail)

    def _describe_job(self) -> bytes | None:
        """Return launchd's description of the job, or None if it is not loaded. This needs no root."""
        return _run_service_command("launchctl", "print", f"{self._domain}/{self.label}", may_fail=True)

    def is_running(self) -> bool:
        return re.search(rb"\bpid = \d", self._describe_job() or b"") is not None

    def start(self, *, changed: bool) -> None:
        if changed:
            self.stop()
        if self._describe_job() is None:
            for retries_left in range(_BOOTSTRAP_RETRIES, -1, -1):  # It can fail for a moment after a bootout.
                if self._launchctl("bootstrap", self._domain, str(self.file), may_fail=retries_left > 0) is not None:
                    break
                time.sleep(_POLL_SECONDS)
        if not self.is_running():  # A job stays loaded after `exo node stop`.
            self._launchctl("kickstart", f"{self._domain}/{self.label}")

    @waiting_for("the node to exit")
    def stop(self) -> None:
        self._launchctl("bootout", f"{self._domain}/{self.label}", may_fail=True)
        deadline = time.monotonic() + COMMAND_TIMEOUT_SECONDS
        while self._describe_job() is not None:  # bootout returns before the job is gone.
            if time.monotonic() > deadline:
                raise FailedError(f"launchd did not unload {self.label}", "exo node logs")
            time.sleep(_POLL_SECONDS)


@dataclass(frozen=True)
class LaunchDaemonService(LaunchdService):
    """A launchd daemon that runs as `user`. It starts at boot and is exempt from Local Network privacy.

    `library` is /Library. Only the commands that manage the plist and the job run as root, through sudo.
    """

    user: str
    home: Path

    @property
    def label(self) -> str:
        """The launchd job label. All users share the system domain."""
        return f"{super().label}.{self.user}"

    @property
    def _domain(self) -> str:
        return "system"

    @property
    def file(self) -> Path:
        return self.library / "LaunchDaemons" / f"{self.label}.plist"

    def _properties(self) -> dict[str, object]:
        environment = {"HOME": str(self.home), **self.spec.environment}
        return super()._properties() | {"UserName": self.user, "EnvironmentVariables": environment}

    def write_file(self) -> None:
        """Install the plist with the ownership and mode that launchd requires."""
        from tempfile import NamedTemporaryFile

        self.spec.output.touch(mode=0o600)  # so that the user owns it
        with NamedTemporaryFile(suffix=".plist") as staged:
            staged.write(self.content)
            staged.flush()
            _run_service_command(
                "sudo", "install", "-o", "root", "-g", "wheel", "-m", "644", staged.name, str(self.file)
            )

    def remove_file(self) -> None:
        _run_service_command("sudo", "rm", "-f", str(self.file))

    def _launchctl(self, *argv: str, may_fail: bool = False) -> bytes | None:
        return _run_service_command("sudo", "launchctl", *argv, may_fail=may_fail)


def create_service(
    platform: str, spec: ServiceSpec, environment: Mapping[str, str], *, system: bool = False
) -> Service:
    """Return the service for a `sys.platform` value. `system` selects a launchd daemon. Raises UsageError."""
    home = Path.home()
    if platform != "darwin":
        if system:
            raise UsageError("--system is only supported on macOS", "exo node service install")
        return SystemdService(spec, Path(environment.get("XDG_CONFIG_HOME") or home / ".config"))
    if system:
        # The node's control socket may be in TMPDIR. Give the daemon the user's TMPDIR, so the CLI finds the socket.
        if tmpdir := environment.get("TMPDIR"):
            spec = replace(spec, environment={**spec.environment, "TMPDIR": tmpdir})
        return LaunchDaemonService(spec, SYSTEM_LIBRARY, pwd.getpwuid(os.getuid()).pw_name, home)
    return LaunchdService(spec, home / "Library")


def find_service(paths: Paths, platform: str = sys.platform) -> Service | None:
    """Return the installed user service, or else on macOS the installed system daemon, or None."""
    system_choices = (False, True) if platform == "darwin" else (False,)
    for system in system_choices:
        service = create_service(platform, build_service_spec(paths, (), os.environ), os.environ, system=system)
        if service.file.exists():
            return service
    return None
