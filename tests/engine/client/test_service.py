"""The node as a service of the system: what is written, and what the system's own programs are asked for."""

import os
import plistlib
import shutil
import subprocess

import pytest

from exo_cli.engine.client.service import (
    LaunchdService,
    SystemdService,
    build_service_spec,
    install_service,
    uninstall_service,
)
from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.system.paths import find_paths

NASTY = ["--name=50% \"my\" $HOME\\ 'desk'; reboot", "--peer=10.0.0.5:7101"]


@pytest.fixture
def calls(tmp_path, monkeypatch):
    """The system's programs: each writes down what it was asked for, and fails at what stands in `fails`."""
    folder, told = tmp_path / "bin", tmp_path / "calls"
    folder.mkdir()
    told.touch()
    for name in ("systemctl", "launchctl"):
        program = folder / name
        program.write_text(
            f'#!/bin/sh\necho "{name} $*" >> "{told}"\n'
            f'if grep -qsx -- "$1 $2" "{tmp_path}/fails" || grep -qsx -- "$1" "{tmp_path}/fails"; then\n'
            "  echo 'no such thing' >&2; exit 1\nfi\n"
        )
        program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")

    def take():
        lines = told.read_text().splitlines()
        told.write_text("")
        return lines

    return take


def what(home, options=NASTY):
    environment = {"EXO_HOME": str(home), "HF_TOKEN": "secret", "HF_HOME": "/m o/100%"}
    return build_service_spec(find_paths(environment), options, environment)


def test_systemd_takes_the_unit_and_reads_what_was_meant(tmp_path):
    service = SystemdService(what(tmp_path / "a home"), tmp_path / "config")
    text = service.content.decode()
    assert "secret" not in text
    assert f'Environment="EXO_HOME={tmp_path}/a home"' in text
    assert 'Environment="HF_HOME=/m o/100%%"' in text
    assert '"--name=50%% \\"my\\" $$HOME\\\\ \'desk\'; reboot" --peer=10.0.0.5:7101' in text
    if shutil.which("systemd-analyze") is None:
        pytest.skip("not run: needs systemd-analyze")
    unit = tmp_path / service.unit
    unit.write_bytes(service.content)
    done = subprocess.run(
        ["systemd-analyze", "--user", "--man=no", "verify", str(unit)],
        capture_output=True, text=True, timeout=30, check=False, env={**os.environ, "XDG_RUNTIME_DIR": str(tmp_path)},
    )  # fmt: skip
    assert service.unit not in done.stderr, done.stderr


def test_launchd_gets_the_words_as_they_are(tmp_path):
    service = LaunchdService(what(tmp_path), tmp_path)
    told = plistlib.loads(service.content)
    assert told["ProgramArguments"][-4:] == ["node", "start", *NASTY]
    assert told["EnvironmentVariables"] == {"EXO_HOME": str(tmp_path), "HF_HOME": "/m o/100%"}
    assert told["KeepAlive"] == {"SuccessfulExit": False}
    assert service.file.name == f"{told['Label']}.plist"


def test_systemd_is_asked_once_for_each_change(tmp_path, calls):
    service = SystemdService(what(tmp_path), tmp_path)
    unit = service.unit
    assert install_service(service)
    assert calls() == [f"systemctl --user {each}" for each in ("daemon-reload", f"enable {unit}", f"restart {unit}")]
    assert not install_service(service)
    assert calls()[-1] == f"systemctl --user start {unit}"
    other = SystemdService(what(tmp_path, ["--no-vote"]), tmp_path)
    assert other.file == service.file
    assert install_service(other)
    assert calls()[-1] == f"systemctl --user restart {unit}"
    assert uninstall_service(other)
    assert calls() == [f"systemctl --user disable --now {unit}", "systemctl --user daemon-reload"]
    assert not service.file.exists()
    assert not uninstall_service(other)
    assert calls() == []


def test_launchd_is_asked_once_for_each_change(tmp_path, calls):
    service, domain = LaunchdService(what(tmp_path), tmp_path), f"gui/{os.getuid()}"
    (tmp_path / "fails").write_text("print\n")
    assert install_service(service)
    assert calls()[1:] == [f"launchctl bootstrap {domain} {service.file}"]
    (tmp_path / "fails").unlink()
    assert not install_service(service)
    assert len(calls()) == 1
    other = LaunchdService(what(tmp_path, ["--no-vote"]), tmp_path)
    assert install_service(other)
    assert [line.split()[1] for line in calls()] == ["print", "bootout", "bootstrap"]
    assert uninstall_service(other)
    assert [line.split()[1] for line in calls()] == ["bootout"]
    assert not service.file.exists()


def test_what_the_system_says_is_told(tmp_path, calls, monkeypatch):
    (tmp_path / "fails").write_text("--user daemon-reload\n")
    with pytest.raises(FailedError, match="daemon-reload: no such thing"):
        install_service(SystemdService(what(tmp_path), tmp_path))
    assert not SystemdService(what(tmp_path), tmp_path).file.exists()
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FailedError, match="there is no systemctl") as caught:
        install_service(SystemdService(what(tmp_path), tmp_path))
    assert caught.value.hints == ("exo node start --detach",)


def test_each_home_has_its_own():
    paths = find_paths({"HOME": "/home/me"})
    assert build_service_spec(paths, (), {}).name == "exo"
    names = {what(home).name for home in ("/a", "/b")}
    assert len(names) == 2
    assert "exo" not in names
