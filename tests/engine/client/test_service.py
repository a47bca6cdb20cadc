"""Installing the node as a systemd or launchd service."""

import os
import plistlib
import shutil
import subprocess

import pytest

from exo_cli.engine.client.service import (
    LaunchdService,
    SystemdService,
    build_service_spec,
    create_service,
    find_service,
    install_service,
    uninstall_service,
)
from exo_cli.engine.core.errors import FailedError, UsageError
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.node_environment import withheld_variables
from tests.support.fake_service_manager import FakeServiceManager

ARGS_NEEDING_ESCAPES = ["--name=50% \"my\" $HOME\\ 'desk'; reboot", "--peer=10.0.0.5:7101"]


@pytest.fixture
def manager(monkeypatch):
    with FakeServiceManager(monkeypatch) as manager:
        yield manager


def make_spec(home, options=ARGS_NEEDING_ESCAPES):
    environment = {"EXO_HOME": str(home), "HF_TOKEN": "secret", "HF_HOME": "/m o/100%"}
    return build_service_spec(find_paths(environment), options, environment)


def test_systemd_unit_is_valid_and_escapes_arguments(tmp_path):
    service = SystemdService(make_spec(tmp_path / "a home"), tmp_path / "config")
    text = service.content.decode()
    assert "secret" not in text
    assert "\nOOMPolicy=continue\n" in text
    assert f'Environment="EXO_HOME={tmp_path}/a home"' in text
    assert 'Environment="HF_HOME=/m o/100%%"' in text
    assert '"--name=50%% \\"my\\" $$HOME\\\\ \'desk\'; reboot" --peer=10.0.0.5:7101' in text
    if shutil.which("systemd-analyze") is None:
        pytest.skip("not run: needs systemd-analyze")
    unit = tmp_path / service.unit
    unit.write_bytes(service.content)
    process = subprocess.run(
        ["systemd-analyze", "--user", "--man=no", "verify", str(unit)],
        capture_output=True, text=True, timeout=30, check=False, env={**os.environ, "XDG_RUNTIME_DIR": str(tmp_path)},
    )  # fmt: skip
    assert service.unit not in process.stderr, process.stderr


def test_launchd_plist_keeps_arguments_verbatim(tmp_path):
    service = LaunchdService(make_spec(tmp_path), tmp_path)
    plist = plistlib.loads(service.content)
    assert plist["ProgramArguments"][-4:] == ["node", "start", *ARGS_NEEDING_ESCAPES]
    assert plist["EnvironmentVariables"] == {"EXO_HOME": str(tmp_path), "HF_HOME": "/m o/100%"}
    assert plist["KeepAlive"] == {"SuccessfulExit": False}
    assert service.file.name == f"{plist['Label']}.plist"


def test_systemd_install_and_uninstall_are_idempotent(tmp_path, manager):
    service = SystemdService(make_spec(tmp_path), tmp_path)
    unit = service.unit
    assert install_service(service)
    assert manager.take_calls() == [
        f"systemctl --user {command}" for command in ("daemon-reload", f"enable {unit}", f"restart {unit}")
    ]
    assert not install_service(service)
    assert manager.take_calls()[-1] == f"systemctl --user start {unit}"
    other = SystemdService(make_spec(tmp_path, ["--no-vote"]), tmp_path)
    assert other.file == service.file
    assert install_service(other)
    assert manager.take_calls()[-1] == f"systemctl --user restart {unit}"
    assert uninstall_service(other)
    assert manager.take_calls() == [f"systemctl --user disable --now {unit}", "systemctl --user daemon-reload"]
    assert not service.file.exists()
    assert not uninstall_service(other)
    assert manager.take_calls() == []


def test_launchd_reloads_only_when_service_changes(tmp_path, manager):
    service = LaunchdService(make_spec(tmp_path), tmp_path)
    assert install_service(service)
    assert manager.take_calls()[-1] == f"launchctl bootstrap gui/{os.getuid()} {service.file}"
    assert not install_service(service)
    assert manager.take_calls() == []
    other = LaunchdService(make_spec(tmp_path, ["--no-vote"]), tmp_path)
    assert install_service(other)
    assert [line.split()[1] for line in manager.take_calls()] == ["bootout", "bootstrap", "bootstrap"]
    assert manager.is_running
    assert uninstall_service(other)
    assert not manager.is_running
    assert not service.file.exists()


@pytest.mark.usefixtures("manager")
def test_plist_that_the_user_wrote_stays(tmp_path):
    service = LaunchdService(make_spec(tmp_path), tmp_path)
    content = plistlib.dumps({"ProgramArguments": ["exo", "node", "start"]})
    service.file.parent.mkdir()
    service.file.write_bytes(content)
    for action in (install_service, uninstall_service):
        with pytest.raises(UsageError, match="exo did not write"):
            action(service)
    assert service.file.read_bytes() == content


def test_launchd_starts_a_loaded_job_whose_node_was_stopped(tmp_path, manager):
    service = LaunchdService(make_spec(tmp_path), tmp_path)
    install_service(service)
    manager.stop_node()
    assert not install_service(service)
    assert manager.is_running


def test_launchd_job_that_stays_loaded_is_an_error(tmp_path, manager, monkeypatch):
    service = LaunchdService(make_spec(tmp_path), tmp_path)
    install_service(service)
    manager.failing.add("bootout")
    monkeypatch.setattr("exo_cli.engine.client.service.COMMAND_TIMEOUT_SECONDS", 0)
    with pytest.raises(FailedError, match="did not unload"):
        uninstall_service(service)
    assert service.file.exists()


@pytest.mark.parametrize(
    ("service_class", "failing", "message"),
    [
        (SystemdService, "daemon-reload", "daemon-reload: no such thing"),
        (LaunchdService, "bootstrap", "bootstrap .*: no such thing"),
        (SystemdService, "node", "node exited"),
        (LaunchdService, "node", "node exited"),
    ],
)
def test_failed_installation_is_reported_and_undone(tmp_path, manager, service_class, failing, message):
    service = service_class(make_spec(tmp_path), tmp_path)
    manager.failing.add(failing)
    with pytest.raises(FailedError, match=message):
        install_service(service)
    assert not service.file.exists()


def test_missing_service_manager_is_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FailedError, match="systemctl: command not found") as caught:
        install_service(SystemdService(make_spec(tmp_path), tmp_path))
    assert caught.value.hints == ("exo node start --detach",)


def test_service_name_is_unique_per_exo_home():
    paths = find_paths({"HOME": "/home/me"})
    assert build_service_spec(paths, (), {}).name == "exo"
    names = {make_spec(home).name for home in ("/a", "/b")}
    assert len(names) == 2
    assert "exo" not in names


def test_service_inherits_settings_but_no_secrets():
    public = {"EXO_MODELS_DIRS": "/a:/b", "HF_HUB_CACHE": "/me@home", "https_proxy": "http://proxy.test:3128"}
    public |= {"CUDA_HOME": "/opt/cuda", "MLX_METAL_RESIDENCY_REFRESH_INTERVAL_MS": "0", "EXO_NO_WIRED_MEMORY": "1"}
    public |= {"LD_LIBRARY_PATH": "/opt/rocm/lib", "GGML_CUDA_NO_PINNED": "1", "HSA_OVERRIDE_GFX_VERSION": "11.0.0"}
    secret = {"HF_TOKEN": "secret", "HTTP_PROXY": "http://me:secret@proxy.test:3128"}
    environment = {
        "HOME": "/home/me",
        "OPENAI_API_KEY": "secret",
        "MLX_VLM_SERVER_API_KEY": "secret",
        **public,
        **secret,
    }
    assert build_service_spec(find_paths(environment), (), environment).environment == public
    assert withheld_variables(environment) == list(secret)


def test_launch_daemon_runs_as_the_user_and_is_managed_through_sudo(tmp_path, manager, monkeypatch):
    monkeypatch.setattr("exo_cli.engine.client.service.SYSTEM_LIBRARY", tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    service = create_service("darwin", make_spec(tmp_path), {}, system=True)
    plist = plistlib.loads(service.content)
    assert (plist["UserName"], plist["EnvironmentVariables"]["HOME"]) == (tmp_path.owner(), str(tmp_path))
    assert service.file == tmp_path / "LaunchDaemons" / f"{plist['Label']}.plist"
    assert install_service(service)
    copy, _, bootstrap = manager.take_calls()
    assert copy.startswith("sudo install -o root -g wheel -m 644 ")
    assert bootstrap == f"sudo launchctl bootstrap system {service.file}"
    service.file.parent.mkdir()
    service.file.write_bytes(service.content)
    assert uninstall_service(find_service(find_paths({"EXO_HOME": str(tmp_path)}), "darwin"))
    assert manager.take_calls() == [f"sudo launchctl bootout system/{plist['Label']}", f"sudo rm -f {service.file}"]
