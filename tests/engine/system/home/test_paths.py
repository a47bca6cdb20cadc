"""Directory layout, the node ID file and the home lock."""

import os
import pwd
import re
import signal
import socket
import stat
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import AuthError, BadDataError, ConflictError, ExitCode, UsageError
from exo_cli.engine.system.home.paths import (
    HomeLock,
    Paths,
    PidLock,
    ensure_private_dir,
    find_paths,
    load_or_create_node_id,
)
from tests.support.tiers import sample_first


def make_paths(home: Path, temporary: Path = Path("/tmp")) -> Paths:
    return find_paths({"EXO_HOME": str(home), "TMPDIR": str(temporary)})


def test_exo_home_contains_every_directory(tmp_path):
    paths = make_paths(tmp_path / "home")
    folders = [getattr(paths, name) for name in ("data", "cache", "state", "models", "runtime")]
    assert len(set(folders)) == 5
    for path in (
        *folders,
        paths.log,
        paths.node_id,
        paths.lock,
        paths.journal,
        paths.converted,
        paths.blas,
    ):
        assert path.is_relative_to(tmp_path / "home")
    assert paths.log == paths.data / "log"
    assert paths.home == tmp_path / "home"
    assert list(tmp_path.iterdir()) == [], "find_paths must not create files"


@pytest.mark.parametrize("configured", ["home", "./home", "~/exo", "../x"])
def test_relative_home_is_rejected_with_absolute_path_hint(configured):
    with pytest.raises(UsageError, match="absolute") as caught:
        find_paths({"EXO_HOME": configured})
    assert caught.value.exit_code == ExitCode.USAGE
    suggested = caught.value.hints[0].removeprefix("export EXO_HOME=")
    assert Path(suggested).is_absolute()
    assert "~" not in suggested
    assert ".." not in suggested


@pytest.mark.parametrize("environment", [{}, {"EXO_HOME": ""}])
def test_unset_home_uses_platform_directories(environment, monkeypatch, tmp_path):
    for name in ("DATA", "CACHE", "STATE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name.lower()))
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    paths = find_paths({**os.environ, "EXO_HOME": "", **environment})
    assert paths.home is None
    for folder in (paths.data, paths.cache, paths.state, paths.models, paths.runtime):
        assert folder.is_absolute()
        assert "exo-cli" in str(folder)
    if sys.platform == "linux":
        assert paths.data == tmp_path / "data" / "exo-cli"
        assert paths.runtime.parent in {Path("/tmp"), Path(f"/run/user/{os.getuid()}")}


@pytest.mark.skipif(sys.platform != "linux", reason="other platforms use platformdirs directly")
@pytest.mark.parametrize("configured", [{}, {"XDG_DATA_HOME": "/x/data", "XDG_STATE_HOME": "relative"}])
def test_linux_directories_match_platformdirs(configured, monkeypatch):
    from platformdirs import PlatformDirs

    for name in ("DATA", "CACHE", "STATE"):
        monkeypatch.delenv(f"XDG_{name}_HOME", raising=False)
    for name, value in configured.items():
        if value.startswith("/"):  # platformdirs accepts relative paths, which the XDG spec forbids
            monkeypatch.setenv(name, value)
    dirs = PlatformDirs("exo-cli", appauthor=False)
    paths = find_paths({**os.environ, "EXO_HOME": "", **configured})
    assert (paths.data, paths.cache, paths.state) == (dirs.user_data_path, dirs.user_cache_path, dirs.user_state_path)


def test_short_socket_path_stays_under_home(tmp_path):
    assert make_paths(Path("/h")).control_socket == Path("/h/run/control.sock")


@pytest.mark.parametrize("temporary", ["/tmp", "/var/folders/zz/zyxvpxvq6csfxvn_n0000000000000/T", "/tmp/" + "t" * 120])
def test_long_home_gets_short_unique_socket_path(tmp_path, temporary):
    home = Path(str(tmp_path) + "/" + "h" * 149)
    home = Path(str(home)[:150])
    assert len(str(home)) == 150
    path = make_paths(home, Path(temporary)).control_socket
    assert len(os.fsencode(path)) <= 100
    assert path.parent.name == f"exo-cli-{os.getuid()}"
    assert path == make_paths(home, Path(temporary)).control_socket
    assert path != make_paths(home.with_name("i" * 80), Path(temporary)).control_socket


def test_fallback_socket_path_can_be_bound(tmp_path):
    paths = make_paths(tmp_path / ("h" * 150), tmp_path)
    folder = ensure_private_dir(paths.control_socket.parent)
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(paths.control_socket))
    paths.control_socket.unlink()  # It can be in /tmp, where it would outlive the test.


def test_ensure_private_dir_creates_and_restricts_directory(tmp_path):
    folder = ensure_private_dir(tmp_path / "a" / "run")
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    folder.chmod(0o755)
    ensure_private_dir(folder)
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700


def test_ensure_private_dir_rejects_unsafe_paths(tmp_path):
    (tmp_path / "real").mkdir(mode=0o700)
    (tmp_path / "link").symlink_to(tmp_path / "real")
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    (tmp_path / "file").write_text("")
    for name, message in (
        ("link", "link"),
        ("open", "writable by other users"),
        ("file", "cannot create"),
        ("file/run", "cannot create"),
    ):
        with pytest.raises(AuthError, match=message) as caught:
            ensure_private_dir(tmp_path / name)
        assert caught.value.hints


@pytest.mark.skipif(os.getuid() != 0, reason="chown requires root")
def test_directory_owned_by_another_user_is_rejected(tmp_path):
    (tmp_path / "theirs").mkdir(mode=0o700)
    os.chown(tmp_path / "theirs", 12345, -1)
    with pytest.raises(AuthError, match="is owned by user 12345"):
        ensure_private_dir(tmp_path / "theirs")


def test_node_id_persists(tmp_path):
    paths = make_paths(tmp_path)
    first = load_or_create_node_id(paths)
    assert re.fullmatch(r"n-[a-z2-7]{12}", first)
    assert load_or_create_node_id(paths) == first
    assert load_or_create_node_id(make_paths(tmp_path / "other")) != first
    assert [path.name for path in paths.data.iterdir()] == ["node-id"]


@pytest.mark.parametrize("text", ["", "n-short\n", "../../etc/passwd\n", "n-ABCDEFGHIJKL\n"])
def test_invalid_node_id_file_is_not_overwritten(tmp_path, text):
    paths = make_paths(tmp_path)
    paths.data.mkdir()
    paths.node_id.write_text(text)
    with pytest.raises(BadDataError) as caught:
        load_or_create_node_id(paths)
    assert str(paths.node_id) in caught.value.hints[0]
    assert paths.node_id.read_text() == text


def test_non_directory_home_is_rejected(tmp_path):
    (tmp_path / "file").write_text("")
    for configured in (tmp_path / "file", "/dev/null"):
        with pytest.raises(UsageError, match="is not a directory") as caught:
            make_paths(Path(configured))
        assert caught.value.hints == ("unset EXO_HOME",)


@pytest.mark.parametrize("subdirectory", ["data", "state", "cache"])
def test_file_in_place_of_subdirectory_is_rejected(tmp_path, subdirectory):
    (tmp_path / subdirectory).write_text("a file")
    with pytest.raises(UsageError, match=f"{subdirectory}: File exists"):
        HomeLock(make_paths(tmp_path))
    if subdirectory == "data":
        with pytest.raises(UsageError):
            load_or_create_node_id(make_paths(tmp_path))


@pytest.mark.skipif(sys.platform != "linux", reason="requires /proc")
def test_uncreatable_home_hints_at_existing_ancestor(tmp_path):
    for home in ("/proc/x", "/proc/x/y"):
        for operation in (HomeLock, load_or_create_node_id):
            with pytest.raises(AuthError) as caught:
                operation(make_paths(Path(home)))
            assert caught.value.hints[0] == "ls -ld /proc"


@pytest.mark.skipif(os.getuid() != 0, reason="setuid requires root")
@pytest.mark.parametrize("forbidden", sample_first([".", "state", "data/lock"]))
def test_home_owned_by_another_user_is_rejected(forbidden):
    """The child drops privileges after its imports. It cannot use tmp_path, which other users cannot access."""
    with tempfile.TemporaryDirectory() as temporary:
        home = Path(temporary)
        for folder in ("data", "state", "cache"):
            (home / folder).mkdir()
        (home / "data" / "lock").write_text("")
        for path in (home, *home.rglob("*")):
            os.chown(path, 12345, -1)
        os.chown(home / forbidden, 0, -1)
        (home / forbidden).chmod(0o700)
        script = (
            "import os, sys\nfrom exo_cli.engine.core import errors\nfrom exo_cli.engine.system.home.paths import *\n"
            "os.setgroups([]); os.setuid(12345)\n"
            "try: HomeLock(find_paths())\nexcept errors.AuthError as error: sys.exit(error.hints[0])"
        )
        run = subprocess.run(
            [sys.executable, "-c", script],
            env=os.environ | {"EXO_HOME": str(home)},
            capture_output=True,
            text=True,
            cwd=Path(__file__).parents[4],
            check=False,
        )
        assert (run.returncode, run.stderr) == (1, f"ls -ld {(home / forbidden).resolve()}\n")


@pytest.fixture
def short_path():
    with tempfile.TemporaryDirectory(prefix="x") as folder:
        yield Path(folder)


@pytest.mark.skipif(sys.platform != "linux", reason="XDG directories apply only to Linux")
@pytest.mark.parametrize("session", [True, False])
def test_different_homes_get_different_sockets(short_path, session, monkeypatch):
    monkeypatch.setattr(pwd, "getpwuid", lambda _uid: SimpleNamespace(pw_dir="/h/user"))
    # Use a short directory to avoid the fallback for long socket paths.
    environment = {"TMPDIR": str(short_path), "XDG_RUNTIME_DIR": str(short_path if session else short_path / "none")}
    default = find_paths({**environment, "HOME": "/h/user"}).control_socket
    first, second, data = (
        find_paths({**environment, **overrides}).control_socket
        for overrides in ({"HOME": "/h/one"}, {"HOME": "/h/other"}, {"HOME": "/h/one", "XDG_DATA_HOME": "/d"})
    )
    assert len({default, first, second, data}) == 4
    assert {path.parent for path in (first, second, data)} == {default.parent}
    assert default.name == "control.sock"
    assert first == find_paths({**environment, "HOME": "/h/one"}).control_socket


@pytest.mark.long
def test_concurrent_processes_agree_on_node_id(tmp_path):
    script = "from exo_cli.engine.system.home.paths import *; print(load_or_create_node_id(find_paths()))"
    environment = os.environ | {"EXO_HOME": str(tmp_path)}
    processes = [
        subprocess.Popen(
            [sys.executable, "-c", script], env=environment, stdout=subprocess.PIPE, cwd=Path(__file__).parents[4]
        )
        for _ in range(4)
    ]
    assert len({process.communicate()[0] for process in processes}) == 1
    assert [process.returncode for process in processes] == [0] * 4


def test_home_lock_rejects_second_holder(tmp_path):
    paths = make_paths(tmp_path)
    with HomeLock(paths), pytest.raises(ConflictError) as caught:
        HomeLock(paths)
    error = caught.value
    assert error.message == f"EXO_HOME {tmp_path} is in use by pid {os.getpid()}"
    assert (error.hints, error.exit_code) == (("exo node stop",), ExitCode.CONFLICT)
    HomeLock(paths).release()


def test_home_lock_is_released_when_holder_is_killed(tmp_path):
    script = (
        "from exo_cli.engine.system.home.paths import *; lock = HomeLock(find_paths()); print(1, flush=True); input()"
    )
    environment = os.environ | {"EXO_HOME": str(tmp_path)}
    pipe = subprocess.PIPE
    checkout = Path(__file__).parents[4]
    with subprocess.Popen(
        [sys.executable, "-c", script], env=environment, stdout=pipe, stdin=pipe, cwd=checkout
    ) as process:
        process.stdout.readline()
        with pytest.raises(ConflictError, match=f"pid {process.pid}"):
            HomeLock(make_paths(tmp_path))
        process.send_signal(signal.SIGKILL)
    lock = HomeLock(make_paths(tmp_path))
    assert make_paths(tmp_path).lock.read_text() == f"{os.getpid()}\n"
    lock.release()


def test_lock_without_pid_reports_another_process(tmp_path):
    with PidLock(tmp_path / "lock", "resource") as lock:
        os.truncate(tmp_path / "lock", 0)
        with pytest.raises(ConflictError, match="resource is in use by another process"):
            PidLock(tmp_path / "lock", "resource")
    lock.release()


def test_paths_module_avoids_heavy_imports():
    script = "import sys, exo_cli.engine.system.home.paths; print(*sys.modules)"
    run = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, cwd=Path(__file__).parents[4], check=True
    )
    heavy = {
        "platformdirs",
        "pydantic",
        "trio",
        "dataclasses",
        "inspect",
        "tempfile",
        "hashlib",
        "exo_cli.engine.core.errors",
    }
    assert not heavy & set(run.stdout.split())
