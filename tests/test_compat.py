"""The alias table is consistent, and its names work however a program uses them."""

import importlib
import pickle
import subprocess
import sys
from pkgutil import resolve_name
from types import SimpleNamespace

import pytest
import typer

from exo_cli import compat
from exo_cli.api import Console, Endpoint, Host, UsageError
from exo_cli.compat.table import MOVED_MODULES, RENAMED
from exo_cli.engine.inference import Engine
from exo_cli.engine.inference.scripted import ScriptedEngine


@pytest.mark.parametrize("module_name", RENAMED)
def test_every_old_name_resolves(module_name):
    module = importlib.import_module(module_name)
    for key, target in RENAMED[module_name].items():
        value = resolve_name(f"{module_name}:{key}")
        if isinstance(target, str) and "." not in key:
            assert value is (resolve_name(target) if ":" in target else getattr(module, target))


def test_moved_module_is_the_same_object():
    for old, new in MOVED_MODULES.items():
        assert importlib.import_module(old) is importlib.import_module(new)


@pytest.mark.long
def test_every_import_form_works_in_a_fresh_process():
    program = """
from exo_cli.engine.core.history import *
from exo_cli.engine.core import experiments
from exo_cli.engine.core.runners import Value
from exo_cli.api import *
from exo_cli.views import *
import exo_cli.engine.replaying.trials
assert Placed is IndexedEvent and experiments.Recorded is experiments.InMemoryLog and Value.__name__ == "FrozenModel"
assert PluginFacts is PluginInfo and said is format_cell and exo_cli.engine.replaying.trials.at_of(None) is None
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_moved_module_runs_as_a_program_under_its_old_name():
    def run(module):
        result = subprocess.run([sys.executable, "-m", module], capture_output=True, text=True, timeout=60, check=False)
        return result.returncode, result.stdout, result.stderr.splitlines()[-1:]

    assert run("exo_cli.engine.system.nvidia") == run("exo_cli.engine.system.gpu.nvidia")


def test_pickles_that_name_an_old_class_load():
    assert pickle.loads(b"cexo_cli.engine.core.history\nPlaced\n.").__name__ == "IndexedEvent"


def test_unknown_name_is_an_ordinary_error():
    with pytest.raises(ImportError, match="cannot import name 'missing'"):
        from exo_cli.api import missing  # noqa: F401


def test_old_attributes_read_and_write_the_current_ones():
    host, endpoint = Host(Console()), Endpoint("unix:/node", "test")
    host.chosen, host.machine, host.interrupted = endpoint, True, "stopped"
    assert (host.endpoint, host.console.json_output, host.interrupt_message) == (endpoint, True, "stopped")
    assert host.chosen is endpoint
    assert host.config.models == host.paths.models


def test_old_keywords_of_a_method_that_kept_its_name():
    events = []
    Host(Console()).follow(waiting=(event for event in [{"n": 1}]), hear=events.append)
    assert events == [{"n": 1}]


def test_override_of_an_old_name_survives_further_subclassing():
    class Quiet(Console):
        def say(self, line):
            return f"quiet {line}"

    class Child(Quiet):
        pass

    class Loud(Quiet):
        def info(self, line):
            return f"loud {line}"

    assert (Child().info("x"), Loud().info("x")) == ("quiet x", "loud x")


def test_adapt_gives_current_names_to_a_structural_implementation():
    class Plugin:
        __slots__ = ("is_typed",)

        def say(self, line):
            return line

    plugin, namespace = Plugin(), SimpleNamespace(say=len)
    plugin.is_typed = True
    compat.adapt(plugin, Console)
    compat.adapt(namespace, Console)
    assert (plugin.info("x"), plugin.stdin_is_tty, namespace.info("x")) == ("x", True, 1)
    assert not hasattr(plugin, "read_lines")


def test_override_that_declares_old_keywords_gets_them():
    class Recorder(Console):
        def error(self, error, *, machine=False):
            calls.append((error, machine))

        def piped(self, most_bytes):
            return most_bytes

    calls, host = [], Host(Recorder())
    with pytest.raises(typer.Exit):
        host.fail_all([failure := UsageError("bad")])
    assert calls == [(failure, False)]
    assert host.console.read_stdin(max_bytes=3) == 3


def test_engine_may_change_a_default_under_its_old_name():
    class Plugin(Engine):
        seats = 1

    compat.adapt(plugin := Plugin(), Engine)
    plugin.seats = 4
    assert plugin.max_concurrent_requests == 4


def test_adapt_follows_delegation_and_methods_replaced_on_an_instance():
    class Proxy:
        def __getattr__(self, name):
            return getattr(SimpleNamespace(begin=len, seats=2), name)

    proxy, patched = Proxy(), ScriptedEngine.__new__(ScriptedEngine)
    patched.begin = len
    compat.adapt(proxy, Engine)
    compat.adapt(patched, Engine)
    assert (proxy.add_request, proxy.max_concurrent_requests, patched.add_request) == (len, 2, len)
