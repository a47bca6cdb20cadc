"""Plugins: found without importing them, run, and a broken one breaks nothing but itself."""

import json
import os
import stat
import subprocess

import pytest

from exo_cli import plugins
from exo_cli.commands import plugin
from exo_cli.engine.system.installation import pip_command

METADATA = "Metadata-Version: 2.1\nName: {0}\nVersion: 1.2\nSummary: says {0}\n\nSummary: not this\n"
MODULES = {
    "well": "import typer\nfrom exo_cli.api import Host\napp = typer.Typer()\n"
    "@app.command()\n"
    "def well(ctx: typer.Context, name: str, loud: bool = False):\n"
    "    Host.of(ctx).console.data(f'hello {name} {loud}')\n",
    "plain": "def main(argv, host):\n    host.console.data(' '.join(argv))\n    return 4\n",
    "noimport": "import no_such_module_anywhere\n",
    "leaves": "import sys\nsys.exit(0)\n",
    "clicky": "class Command:\n    def make_context(self): ...\napp = Command()\n",
    "raises": "def main(argv, host):\n    raise RuntimeError('from inside\\nwith \\x1b[31m')\n",
    "refuses": "from exo_cli.api import NotFoundError\n"
    "def main(argv, host):\n    raise NotFoundError('no such thing', 'exo runners')\n",
    "exits": "import sys\ndef main(argv, host):\n    sys.exit(9)\n",
    "wraps": "def main(argv, host):\n    return 256\n",
    "leaps": "def main(argv, host):\n    raise GeneratorExit('out')\n",
    "node": "def main(argv, host):\n    host.console.data(f'another node {argv}')\n    return 6\n",
    "hangs": "import time\ntime.sleep(600)\n",
}


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A folder of distributions on sys.path, one for each module above."""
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


def _standing():
    return {plugin.name: plugin.standing for plugin in plugins.discover_plugins()}


def test_they_are_found_and_listed_without_being_imported(exo, site):
    listed = exo("--help").out
    assert "says exo-well" in listed
    assert "says exo-noimport" in listed
    assert _standing()["node"] == "shadowed by the built-in command"
    document = json.loads(exo("plugin", "list", "-o", "json").out)
    found = {each["name"]: each for each in document["items"]}
    assert found["well"]["dist"] == "exo-well"
    assert (found["well"]["version"], found["well"]["standing"]) == ("1.2", "runs")
    assert found.pop("serve")["dist"] == "exo-cli", "our own is one of them"
    assert found.keys() == MODULES.keys()


def test_a_typer_app_runs(exo, site):
    assert exo("well", "you", "--loud").out == "hello you True\n"
    told = exo("well", "--help").out
    assert told.startswith("Usage: exo well [OPTIONS]")
    assert "completion" not in told
    assert "hint: exo well --help\n" in exo("help", "well").err
    ended = exo("well")
    assert (ended.code, ended.err.splitlines()[0]) == (2, "error: missing argument 'name'")


def test_a_callable_runs_with_all_its_words(exo, site):
    ended = exo("plain", "-x", "--help", "--", "y")
    assert (ended.code, ended.out) == (4, "-x --help -- y\n")


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("noimport", "cannot be loaded: ModuleNotFoundError"),
        ("leaves", "cannot be loaded: SystemExit"),
        ("clicky", "cannot be used: TypeError: it offers a click command"),
        ("raises", "raised: RuntimeError: from inside with \\x1b[31m"),
    ],
)
def test_a_broken_one_is_named_and_the_rest_works(exo, site, home, name, said):
    ended = exo(name)
    assert ended.code == 70
    first, *others = ended.err.splitlines()
    assert first.startswith(f"error: the plugin {name} (exo-{name} 1.2) {said}")
    assert f"hint: exo plugin doctor {name}" in others
    assert "hint: " + pip_command("uninstall", f"exo-{name}") in others
    assert said.split(": ")[1] in next((home / "state").glob("crash-*.log")).read_text()
    assert exo("--help").code == 0
    assert exo("well", "you").code == 0


def test_its_own_ends_are_its_own(exo, site):
    assert exo("refuses").err == "error: no such thing\nhint: exo runners\n"
    assert exo("refuses").code == 3
    assert exo("exits").code == 9
    assert exo("wraps").code == 1, "a shell would see 0"


@pytest.mark.parametrize("how", ["option", "variable"])
def test_they_can_be_switched_off(exo, site, monkeypatch, how):
    if how == "variable":
        monkeypatch.setenv("EXO_NO_PLUGINS", "1")
    off = ["--no-plugins"] if how == "option" else []
    assert "says exo-well" not in exo(*off, "--help").out
    assert exo(*off, "well", "you").code == 2


def test_a_few_can_be_chosen(exo, site, monkeypatch):
    monkeypatch.setenv("EXO_PLUGINS", "plain,well")
    assert _standing() == {"plain": "runs", "well": "runs"}
    assert exo("refuses").code == 2


def test_one_that_is_shadowed_can_be_run(exo, site):
    ended = exo("plugin", "exec", "node", "--help", "--", "-x")
    assert (ended.code, ended.out) == (6, "another node ['--help', '--', '-x']\n")
    assert exo("plugin", "exec", "well", "you").out == "hello you False\n"
    assert exo("plugin", "exec", "raises").code == 70
    assert exo("plugin", "exec", "bogus").err == "error: there is no plugin 'bogus'\nhint: exo plugin list\n"


def test_the_cache_follows_what_is_installed(site, home):
    assert "well" in _standing()
    assert list((home / "cache").glob("plugins-*.tsv"))
    info = site / "exo_late-1.0.dist-info"
    info.mkdir()
    (info / "entry_points.txt").write_text(f"[{plugins.ENTRY_POINT_GROUP}]\nlate = exo_late:main\n")
    assert "late" in _standing()


def test_a_cache_that_is_damaged_or_cannot_be_written_is_no_matter(site, home):
    _standing()
    cache = next((home / "cache").glob("plugins-*.tsv"))
    cache.write_bytes(b"\xff\xfe")
    assert "well" in _standing()
    cache.unlink()
    cache.mkdir()
    assert "well" in _standing()


def test_the_doctor_imports_each_alone(exo, site):
    (healthy,) = json.loads(exo("plugin", "doctor", "well", "-o", "json").out)["items"]
    assert healthy["error"] is None
    assert healthy["import_ms"] > 0
    ended = exo("plugin", "doctor", "leaves")
    assert ended.code == 70
    assert "SystemExit" in ended.out
    assert 'exo_leaves.py", line 2, in <module>\n' in ended.err
    assert "\nerror: cannot be loaded: leaves\n" in ended.err
    assert exo("plugin", "doctor", "bogus").code == 3


def test_the_doctor_does_not_wait_for_one_that_hangs(exo, site, monkeypatch):
    monkeypatch.setattr(plugin, "IMPORT_TIMEOUT_SECONDS", 1.0)
    ended = exo("plugin", "doctor", "hangs")
    assert ended.code == 70
    assert "its import did not end within 1 s" in ended.out


def test_completion_knows_them(program, site):
    assert program("__complete", "bash", "exo wel").out == "well \n:done\n"
    assert program("__complete", "fish", "--", "noimp").out == "noimport\tsays exo-noimport\n:done\n"


# -- programs on PATH -------------------------------------------------------------------------------------------------


@pytest.fixture
def programs(tmp_path, monkeypatch):
    """A folder on PATH for programs."""
    folder = tmp_path / "bin"
    folder.mkdir()
    monkeypatch.setenv("PATH", f"{folder}:/usr/bin:/bin")
    return folder


def _program(folder, name, text='#!/bin/sh\necho "$0 $*"\nexit 5\n'):
    path = folder / name
    path.write_text(text)
    path.chmod(path.stat().st_mode | stat.S_IXUSR)
    return path


def test_a_program_takes_the_commands_place(program, programs):
    path = _program(programs, "exo-greet")
    ended = program("greet", "--all", "you")
    assert (ended.code, ended.out) == (5, f"{path} --all you\n")
    assert program("__complete", "bash", "exo gree").out == "greet \n:done\n"


def test_it_dies_of_signals_as_it_would_alone(programs, program_path):
    _program(programs, "exo-spam", "#!/bin/sh\nexec yes\n")
    ask = '"$1" spam | head -n 1; echo "${PIPESTATUS[0]}"'
    done = subprocess.run(["bash", "-c", ask, "bash", program_path], capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("y\n141\n", "")


def test_the_longest_name_wins(program, programs):
    _program(programs, "exo-greet")
    longer = _program(programs, "exo-greet-all")
    assert program("greet", "all", "you").out == f"{longer} you\n"


def test_it_is_told_the_settings(program, programs):
    _program(programs, "exo-tell", "#!/bin/sh\necho $EXO_ENDPOINT $EXO_OUTPUT $EXO_COLOR $EXO_PLUGIN_API\n")
    said = program("--endpoint", "h:7101", "-o", "json", "--color", "never", "tell").out
    assert said == "h:7101 json never 1\n"


@pytest.mark.parametrize("name", ["exo-bench", "exo-tools", "exo-place", "exo-UP"])
def test_names_that_are_taken_do_not_run(exo, programs, name):
    _program(programs, name)
    assert _standing()[name[4:]] != "runs"


def test_this_program_is_no_plugin(exo, programs):
    _program(programs, "exo-cli")
    assert "cli" not in _standing()


def test_a_program_that_cannot_be_executed_is_126(program, programs):
    _program(programs, "exo-broken", "#!/no/such/interpreter\n")
    assert program("broken").code in {126, 127}


def test_folders_that_everybody_writes_to_are_passed_over(programs, monkeypatch):
    _program(programs, "exo-greet")
    programs.chmod(0o777)
    assert "greet" not in _standing()
    programs.chmod(0o755)
    assert "greet" in _standing()
    monkeypatch.chdir(programs)
    monkeypatch.setenv("PATH", ".:")
    assert "greet" not in _standing()


def test_an_entry_point_wins_over_a_program(site, programs):
    _program(programs, "exo-well")
    both = [(plugin.source, plugin.standing) for plugin in plugins.discover_plugins() if plugin.name == "well"]
    assert both == [("entry point", "runs"), ("program", "shadowed by exo-well")]
    assert os.environ["PATH"].startswith(str(programs))


def test_a_program_behind_another_one_can_be_run(program, programs, monkeypatch):
    _program(programs, "exo-greet")
    (programs / "more").mkdir()
    hidden = _program(programs / "more", "exo-greet")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{programs}/more")
    assert program("plugin", "exec", "greet").out == f"{hidden} \n"


def test_the_doctor_tells_two_of_one_name_apart(exo, site):
    other = site / "another_where-1.2.dist-info"
    other.mkdir()
    (other / "METADATA").write_text(METADATA.format("another"))
    (other / "entry_points.txt").write_text(f"[{plugins.ENTRY_POINT_GROUP}]\nwell = no_such_module:app\n")
    found = {
        each["dist"]: each["health"] for each in json.loads(exo("plugin", "doctor", "well", "-o", "json").out)["items"]
    }
    assert found["exo-well"] in {"well", "slow to import"}
    assert "no_such_module" in found["another-where"]


def test_a_program_behind_another_command_can_be_run(program, site, programs):
    path = _program(programs, "exo-node")
    assert program("plugin", "exec", "node", "list").out == "another node ['list']\n"
    assert program("plugin", "exec", "node", "list", EXO_PLUGINS="none").code == 3
    (site / "exo_node-1.2.dist-info").rename(site.parent / "gone")
    ended = program("plugin", "exec", "node", "list", "-x")
    assert (ended.code, ended.out) == (5, f"{path} list -x\n")
