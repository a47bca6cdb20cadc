"""The node as a service of the system: systemd on Linux, launchd on macOS, for one user and without root.

A service is a file and a few calls of the system's own program. The file says all: the same words give the same file,
and a file that is there already and says the same is left alone.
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
# What a second try does not change: wrong options, folders or ports in use, a damaged log.
_FINAL = (ExitCode.USAGE, ExitCode.CONFLICT, ExitCode.BAD_DATA)
# What says where a node has its things. Nothing secret is among them.
_KEPT = ("EXO_HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME", "HF_HOME", "HF_ENDPOINT")


@dataclass(frozen=True, slots=True)
class Wanted:
    """What is to run: the words of its command line, its environment, and the file for what it prints."""

    name: str
    words: tuple[str, ...]
    environment: Mapping[str, str]
    output: Path


def wanted(paths: Paths, options: Sequence[str], environment: Mapping[str, str]) -> Wanted:
    """The node of these folders, started with these options. Each EXO_HOME has a service of its own."""
    # pydantic comes with it, and `exo node list`, which imports this file too, need not wait for that.
    from exo_cli.engine.core.ids import derived

    name = "exo" if paths.home is None else derived("exo", str(paths.home))
    # -P: as where a node is started in the background.
    words = (sys.executable, "-P", "-m", "exo_cli", "node", "start", *options)
    kept = {key: environment[key] for key in _KEPT if environment.get(key)}
    return Wanted(name, words, kept, paths.output())


class Service(Protocol):
    """One system's way."""

    @property
    def wanted(self) -> Wanted:
        """What is to run."""
        ...

    @property
    def file(self) -> Path:
        """Where its file lies."""
        ...

    @property
    def text(self) -> bytes:
        """What is in it."""
        ...

    @property
    def hints(self) -> tuple[str, ...]:
        """What else one may want to run."""
        ...

    def start(self, *, changed: bool) -> None:
        """Have it run, now and from now on; begin it anew if its file has changed. Raises FailedError."""
        ...

    def end(self) -> None:
        """End it, and have it begin no more. Raises FailedError."""
        ...

    def forget(self) -> None:
        """Its file is gone. Raises FailedError."""
        ...


def install(service: Service) -> bool:
    """Write the file and have the service run; whether anything was new. Raises FailedError, UsageError, AuthError.

    Where the system does not take a new one, its file does not stay.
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
    """End the service and take its file away; whether there was one. Raises FailedError, UsageError, AuthError."""
    if not service.file.exists():
        return False
    service.end()
    try:
        service.file.unlink(missing_ok=True)
    except OSError as error:
        raise unusable(service.file, error, "cannot remove") from None
    service.forget()
    return True


def _call(*words: str, may_fail: bool = False) -> bool:
    """Run the system's program; whether it went well. Raises FailedError."""
    try:
        done = subprocess.run(words, capture_output=True, stdin=subprocess.DEVNULL, timeout=CALL_SECONDS, check=False)
    except FileNotFoundError:
        raise FailedError(f"there is no {words[0]} on this system", "exo node start --detach") from None
    except subprocess.TimeoutExpired:
        raise FailedError(f"{' '.join(words)} did not end within {CALL_SECONDS:.0f} s", " ".join(words)) from None
    if done.returncode and not may_fail:
        said = (done.stderr or done.stdout).decode(errors="replace").strip().splitlines()
        why = said[-1][:300] if said else f"it ended with exit code {done.returncode}"
        raise FailedError(f"{' '.join(words)}: {why}", "exo node service install --print", "exo node start --detach")
    return done.returncode == 0


# systemd -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Systemd:
    """A unit of the user's own systemd. `config`: the folder that XDG_CONFIG_HOME names."""

    wanted: Wanted
    config: Path

    @property
    def unit(self) -> str:
        """Its name there."""
        return f"{self.wanted.name}.service"

    @property
    def file(self) -> Path:
        """As `Service` says."""
        return self.config / "systemd" / "user" / self.unit

    @property
    def text(self) -> bytes:
        """As `Service` says."""
        program, *words = self.wanted.words
        # Only behind the program a dollar would begin a variable.
        command = " ".join([_quoted(program), *(_quoted(each).replace("$", "$$") for each in words)])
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
            f"RestartPreventExitStatus={' '.join(str(int(each)) for each in _FINAL)}",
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
        """It ends with the last login unless somebody says otherwise."""
        return ("loginctl enable-linger  # to have it run while nobody is logged in",)

    def start(self, *, changed: bool) -> None:
        """As `Service` says."""
        _call("systemctl", "--user", "daemon-reload")
        _call("systemctl", "--user", "enable", self.unit)
        _call("systemctl", "--user", "restart" if changed else "start", self.unit)

    def end(self) -> None:
        """As `Service` says."""
        _call("systemctl", "--user", "disable", "--now", self.unit)

    def forget(self) -> None:
        """As `Service` says."""
        _call("systemctl", "--user", "daemon-reload")


def _quoted(text: str) -> str:
    """A word of a unit: nothing of it is taken for a quote, an escape or a specifier."""
    safe = text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    safe = re.sub(r"[\x00-\x1f\x7f]", lambda found: f"\\x{ord(found[0]):02x}", safe)
    return f'"{safe}"' if re.search(r"[\s'\\\";]", safe) or not safe else safe


def _plain(path: Path) -> str:
    """A path where systemd takes the rest of the line as it is."""
    return str(path).replace("%", "%%")


# launchd -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Launchd:
    """An agent of the user's own launchd. `library`: the folder ~/Library."""

    wanted: Wanted
    library: Path

    @property
    def label(self) -> str:
        """Its name there."""
        return f"cli.{self.wanted.name}.node"

    @property
    def _domain(self) -> str:
        return f"gui/{os.getuid()}"

    @property
    def file(self) -> Path:
        """As `Service` says."""
        return self.library / "LaunchAgents" / f"{self.label}.plist"

    @property
    def text(self) -> bytes:
        """As `Service` says."""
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
                "ProcessType": "Interactive",  # others are slowed down
                "StandardOutPath": output,
                "StandardErrorPath": output,
            }
        )

    @property
    def hints(self) -> tuple[str, ...]:
        """Nothing: an agent runs while its user is logged in."""
        return ()

    def start(self, *, changed: bool) -> None:
        """As `Service` says."""
        is_there = _call("launchctl", "print", f"{self._domain}/{self.label}", may_fail=True)
        if is_there and changed:
            self.end()
        if not is_there or changed:
            _call("launchctl", "bootstrap", self._domain, str(self.file))

    def end(self) -> None:
        """As `Service` says."""
        _call("launchctl", "bootout", f"{self._domain}/{self.label}", may_fail=True)

    def forget(self) -> None:
        """Nothing is left there."""


def service_of(system: str, what: Wanted, environment: Mapping[str, str]) -> Service:
    """The way of a system, by the name that Python has for it."""
    home = Path.home()
    if system == "darwin":
        return Launchd(what, home / "Library")
    return Systemd(what, Path(environment.get("XDG_CONFIG_HOME") or home / ".config"))
