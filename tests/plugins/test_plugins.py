"""Tests for plugin discovery, execution and failure isolation."""

import json
import os
import stat
import subprocess

import pytest

from exo_cli import plugins
from exo_cli.commands import plugin
from exo_cli.engine.system.software.installation import pip_command

METADATA = "Metadata-Version: 2.1\nName: {0}\nVersion: 1.2\nSummary: about {0}\n\nSummary: not this\n"
MODULES = {
    "hello": "import typer\nfrom exo_cli.api import Host\napp = typer.Typer()\n"
    "@app.command()\n"
    "def hello(ctx: typer.Context, name: str, loud: bool = False):\n"
    "    Host.of(ctx).console.data(f'hello {name} {loud}')\n",
    "plain": "def main(argv, host):\n    host.console.data(' '.join(argv))\n    return 4\n",
    "noimport": "import no_such_module_anywhere\n",
    "importexit": "import sys\nsys.exit(0)\n",
    "clicky": "class Command:\n    def make_context(self): ...\napp = Command()\n",
    "raises": "def main(argv, host):\n    raise RuntimeError('from inside\\nwith \\x1b[31m')\n",
    "notfound": "from exo_cli.api import NotFoundError\n"
    "def main(argv, host):\n    raise NotFoundError('no such thing', 'exo runners')\n",
    "exits": "import sys\ndef main(argv, host):\n    sys.exit(9)\n",
    "wraps": "def main(argv, host):\n    return 256\n",
    "generatorexit": "def main(argv, host):\n    raise GeneratorExit('out')\n",
    "node": "def main(argv, host):\n    host.console.data(f'another node {argv}')\n    return 6\n",
    "hangs": "import time\ntime.sleep(600)\n",
}


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Put a directory on sys.path with one distribution per entry in MODULES."""
    folder = tmp_path / "site"
    for name, source in MODULES.items():
        info = folder / f"exo_{name}-1.2.dist-info"
        info.mkdir(parents=True)
        (folder / f"exo_{name}.py").write_text(source)
        (info / "METADATA").write_text(METADATA.format(f"exo-{name}"))
        attribute = "app" if "app =" in source else "main"
        (info / "entry_points.txt").write_text(
            f"[console_scripts]\nother = x:y\n[{plugins.ENTRY_POINT_GROUP}]\n{name} = exo_{name}:{attribute}\n"
        )
    monkeypatch.setenv("PYTHONPATH", str(folder))
    monkeypatch.syspath_prepend(str(folder))
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    return folder


def _get_plugin_statuses():
    return {plugin.name: plugin.status for plugin in plugins.discover_plugins()}


def test_plugins_are_listed_without_being_imported(exo, site):
    help_text = exo("--help").out
    assert "about exo-hello" in help_text
    assert "about exo-noimport" in help_text
    assert _get_plugin_statuses()["node"] == "shadowed by the built-in command"
    document = json.loads(exo("plugin", "list", "-o", "json").out)
    by_name = {item["name"]: item for item in document["items"]}
    assert by_name["hello"]["dist"] == "exo-hello"
    assert (by_name["hello"]["version"], by_name["hello"]["status"]) == ("1.2", "active")
    assert by_name["hello"]["status"] == "active"
    assert by_name.pop("serve")["dist"] == "exo-cli", "serve is a bundled plugin"
    assert by_name.keys() == MODULES.keys()


def test_typer_app_plugin_runs(exo, site):
    assert exo("hello", "you", "--loud").out == "hello you True\n"
    help_text = exo("hello", "--help").out
    assert help_text.startswith("Usage: exo hello [OPTIONS]")
    assert "completion" not in help_text
    assert "hint: exo hello --help\n" in exo("help", "hello").err
    outcome = exo("hello")
    assert (outcome.code, outcome.err.splitlines()[0]) == (2, "error: missing argument 'name'")


def test_callable_plugin_receives_all_arguments(exo, site):
    outcome = exo("plain", "-x", "--help", "--", "y")
    assert (outcome.code, outcome.out) == (4, "-x --help -- y\n")


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("noimport", "cannot be loaded: ModuleNotFoundError"),
        ("importexit", "cannot be loaded: SystemExit"),
        ("clicky", "cannot be used: TypeError: entry point is a click command"),
        ("raises", "raised: RuntimeError: from inside with \\x1b[31m"),
    ],
)
def test_broken_plugin_is_reported_and_other_commands_work(exo, site, home, name, expected):
    outcome = exo(name)
    assert outcome.code == 70
    first, *hints = outcome.err.splitlines()
    assert first.startswith(f"error: the plugin {name} (exo-{name} 1.2) {expected}")
    assert f"hint: exo plugin doctor {name}" in hints
    assert "hint: " + pip_command("uninstall", f"exo-{name}") in hints
    assert expected.split(": ")[1] in next((home / "state").glob("crash-*.log")).read_text()
    assert exo("--help").code == 0
    assert exo("hello", "you").code == 0


def test_plugin_errors_and_exit_codes_propagate(exo, site):
    assert exo("notfound").err == "error: no such thing\nhint: exo runners\n"
    assert exo("notfound").code == 3
    assert exo("exits").code == 9
    assert exo("wraps").code == 1, "a shell would see 0"


@pytest.mark.parametrize("source", ["option", "variable"])
def test_plugins_can_be_disabled(exo, site, monkeypatch, source):
    if source == "variable":
        monkeypatch.setenv("EXO_NO_PLUGINS", "1")
    flags = ["--no-plugins"] if source == "option" else []
    assert "about exo-hello" not in exo(*flags, "--help").out
    assert exo(*flags, "hello", "you").code == 2


def test_exo_plugins_variable_is_an_allowlist(exo, site, monkeypatch):
    monkeypatch.setenv("EXO_PLUGINS", "plain,hello")
    assert _get_plugin_statuses() == {"plain": "active", "hello": "active"}
    assert exo("notfound").code == 2


def test_plugin_exec_runs_shadowed_plugin(exo, site):
    outcome = exo("plugin", "exec", "node", "--help", "--", "-x")
    assert (outcome.code, outcome.out) == (6, "another node ['--help', '--', '-x']\n")
    assert exo("plugin", "exec", "hello", "you").out == "hello you False\n"
    assert exo("plugin", "exec", "raises").code == 70
    assert exo("plugin", "exec", "bogus").err == "error: unknown plugin 'bogus'\nhint: exo plugin list\n"


def test_plugin_cache_refreshes_after_install(site, home):
    assert "hello" in _get_plugin_statuses()
    assert list((home / "cache").glob("plugins-*.tsv"))
    info = site / "exo_late-1.0.dist-info"
    info.mkdir()
    (info / "entry_points.txt").write_text(f"[{plugins.ENTRY_POINT_GROUP}]\nlate = exo_late:main\n")
    assert "late" in _get_plugin_statuses()


def test_corrupt_or_unwritable_plugin_cache_is_ignored(site, home):
    _get_plugin_statuses()
    cache = next((home / "cache").glob("plugins-*.tsv"))
    cache.write_bytes(b"\xff\xfe")
    assert "hello" in _get_plugin_statuses()
    cache.unlink()
    cache.mkdir()
    assert "hello" in _get_plugin_statuses()


@pytest.mark.long
def test_plugin_doctor_imports_each_plugin_in_isolation(exo, site):
    (healthy,) = json.loads(exo("plugin", "doctor", "hello", "-o", "json").out)["items"]
    assert healthy["error"] is None
    assert healthy["import_ms"] > 0
    outcome = exo("plugin", "doctor", "importexit")
    assert outcome.code == 70
    assert "SystemExit" in outcome.out
    assert 'exo_importexit.py", line 2, in <module>\n' in outcome.err
    assert "\nerror: cannot load plugins: importexit\n" in outcome.err
    assert exo("plugin", "doctor", "bogus").code == 3


@pytest.mark.long
def test_plugin_doctor_times_out_on_hung_import(exo, site, monkeypatch):
    monkeypatch.setattr(plugin, "IMPORT_TIMEOUT_SECONDS", 1.0)
    outcome = exo("plugin", "doctor", "hangs")
    assert outcome.code == 70
    assert "import timed out after 1 s" in outcome.out


def test_completion_includes_plugins(program, site):
    assert program("__complete", "bash", "exo hell").out == "hello \n:done\n"
    assert program("__complete", "fish", "--", "noimp").out == "noimport\tabout exo-noimport\n:done\n"


# Executables on PATH -------------------------------------------------------------------------------------------------


@pytest.fixture
def bin_dir(tmp_path, monkeypatch):
    """Prepend an empty directory to PATH."""
    folder = tmp_path / "bin"
    folder.mkdir()
    monkeypatch.setenv("PATH", f"{folder}:/usr/bin:/bin")
    return folder


def _write_executable(folder, name, text='#!/bin/sh\necho "$0 $*"\nexit 5\n'):
    path = folder / name
    path.write_text(text)
    path.chmod(path.stat().st_mode | stat.S_IXUSR)
    return path


def test_executable_on_path_runs_as_subcommand(program, bin_dir):
    path = _write_executable(bin_dir, "exo-greet")
    outcome = program("greet", "--all", "you")
    assert (outcome.code, outcome.out) == (5, f"{path} --all you\n")
    assert program("__complete", "bash", "exo gree").out == "greet \n:done\n"


@pytest.mark.long
def test_executable_plugin_has_default_sigpipe_handling(bin_dir, program_path):
    _write_executable(bin_dir, "exo-spam", "#!/bin/sh\nexec yes\n")
    script = '"$1" spam | head -n 1; echo "${PIPESTATUS[0]}"'
    completed = subprocess.run(["bash", "-c", script, "bash", program_path], capture_output=True, text=True, check=True)
    assert (completed.stdout, completed.stderr) == ("y\n141\n", "")


def test_longest_matching_executable_name_wins(program, bin_dir):
    _write_executable(bin_dir, "exo-greet")
    longer = _write_executable(bin_dir, "exo-greet-all")
    assert program("greet", "all", "you").out == f"{longer} you\n"


def test_executable_plugin_receives_settings_in_environment(program, bin_dir):
    _write_executable(bin_dir, "exo-env", "#!/bin/sh\necho $EXO_ENDPOINT $EXO_OUTPUT $EXO_COLOR $EXO_PLUGIN_API\n")
    stdout = program("--endpoint", "h:7101", "-o", "json", "--color", "never", "env").out
    assert stdout == "h:7101 json never 1\n"


@pytest.mark.parametrize("name", ["exo-bench", "exo-tools", "exo-place", "exo-UP"])
def test_executable_with_reserved_or_invalid_name_does_not_run(exo, bin_dir, name):
    _write_executable(bin_dir, name)
    assert _get_plugin_statuses()[name[4:]] != "active"


def test_plugin_named_bench_still_runs_through_plugin_exec(program, bin_dir):
    path = _write_executable(bin_dir, "exo-bench")
    result = program("plugin", "exec", "bench", "--fast")
    assert (result.code, result.out) == (5, f"{path} --fast\n")


def test_exo_cli_executable_is_not_a_plugin(exo, bin_dir):
    _write_executable(bin_dir, "exo-cli")
    assert "cli" not in _get_plugin_statuses()


def test_missing_plugin_interpreter_exits_126_or_127(program, bin_dir):
    _write_executable(bin_dir, "exo-broken", "#!/no/such/interpreter\n")
    assert program("broken").code in {126, 127}


def test_world_writable_and_relative_path_entries_are_skipped(bin_dir, monkeypatch):
    _write_executable(bin_dir, "exo-greet")
    bin_dir.chmod(0o777)
    assert "greet" not in _get_plugin_statuses()
    bin_dir.chmod(0o755)
    assert "greet" in _get_plugin_statuses()
    monkeypatch.chdir(bin_dir)
    monkeypatch.setenv("PATH", ".:")
    assert "greet" not in _get_plugin_statuses()


def test_entry_point_shadows_executable(site, bin_dir):
    _write_executable(bin_dir, "exo-hello")
    candidates = [(plugin.source, plugin.status) for plugin in plugins.discover_plugins() if plugin.name == "hello"]
    assert candidates == [("entry point", "active"), ("program", "shadowed by exo-hello")]
    assert os.environ["PATH"].startswith(str(bin_dir))


def test_plugin_exec_runs_executable_shadowed_on_path(program, bin_dir, monkeypatch):
    _write_executable(bin_dir, "exo-greet")
    (bin_dir / "more").mkdir()
    shadowed = _write_executable(bin_dir / "more", "exo-greet")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{bin_dir}/more")
    assert program("plugin", "exec", "greet").out == f"{shadowed} \n"


@pytest.mark.long
def test_plugin_doctor_distinguishes_plugins_with_same_name(exo, site):
    other = site / "another_where-1.2.dist-info"
    other.mkdir()
    (other / "METADATA").write_text(METADATA.format("another"))
    (other / "entry_points.txt").write_text(f"[{plugins.ENTRY_POINT_GROUP}]\nhello = no_such_module:app\n")
    health_by_dist = {
        item["dist"]: item["import_status"]
        for item in json.loads(exo("plugin", "doctor", "hello", "-o", "json").out)["items"]
    }
    assert health_by_dist["exo-hello"] in {"ok", "slow to import"}
    assert "no_such_module" in health_by_dist["another-where"]


@pytest.mark.long
def test_plugin_exec_runs_executable_shadowed_by_builtin(program, site, bin_dir):
    path = _write_executable(bin_dir, "exo-node")
    assert program("plugin", "exec", "node", "list").out == "another node ['list']\n"
    assert program("plugin", "exec", "node", "list", EXO_PLUGINS="none").code == 3
    (site / "exo_node-1.2.dist-info").rename(site.parent / "gone")
    outcome = program("plugin", "exec", "node", "list", "-x")
    assert (outcome.code, outcome.out) == (5, f"{path} list -x\n")
