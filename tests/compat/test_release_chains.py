"""A home keeps its placements and options through any chain of releases, and its file shows no difference."""

import tarfile
import tomllib
from contextlib import closing

import pytest

from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.desired_state import iter_replicas
from exo_cli.engine.core.events import InstanceCreated
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.protocol.upgrade import complete_state
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.log.reader import list_segments
from exo_cli.engine.node.bootstrap import open_log
from exo_cli.engine.replay import replay
from tests.compat.fixtures import V0_1
from tests.sim.rollouts import Operator
from tests.support.builders import make_instance, make_record, make_state
from tests.support.stand_in_node import CatalogStore
from tests.support.tiers import sample

CHAINS = V0_1.with_name("chains")
NAMES = sample(sorted(path.name.removesuffix(".tar.zst") for path in CHAINS.iterdir()), "0.1-0.8")
IDLE_MODELS = {"idle", "idle2"}
"""Their keep-alive had passed, so applying their tables loads them, with or without an upgrade."""


class LoggedStore(CatalogStore):
    def __init__(self, state):
        super().__init__()
        self._cards = {view.spec.model_id: view.spec.model_card for view in iter_replicas(state)}

    async def resolve(self, name):
        return self._cards[name]


class Owner(Operator):
    """Has the models and the engine that a state names."""

    def __init__(self, state):
        super().__init__(state, {})
        self.store = LoggedStore(state)

    async def publish_servers(self):
        pass

    def engine_name(self, requested):
        return next(iter_replicas(self.state)).spec.engine

    def diff(self, text):
        """Return the reason for each change that a file would make, by model."""
        rows = self.apply(text, dry_run=True)["items"]
        return {row["model"]: row["why"] for row in rows if row["action"] != "unchanged"}


def unpack(name, folder):
    with tarfile.open(CHAINS / f"{name}.tar.zst") as archive:
        archive.extractall(folder)
    return (folder / "placements.toml").read_text()


def open_as_owner(folder):
    log, state = open_log(folder / "log", read_node_id(folder), fsync=False)
    with closing(log):
        return Owner(state)


def read_node_id(folder):
    return replay(str(folder / "log"))["item"]["state"]["master"]


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.sweep(5)
def test_unchanged_file_shows_no_difference(tmp_path, name):
    text = unpack(name, tmp_path)
    owner = open_as_owner(tmp_path)
    differences = {why for model, why in owner.diff(text).items() if model not in IDLE_MODELS}
    assert differences == ({"reschedule false -> true"} if name == "0.1-0.8-0.9" else set())  # See the next test.
    assert owner.diff(owner.export()) == {}


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.sweep(5)
def test_export_has_every_placement_and_its_options(tmp_path, name):
    tables = tomllib.loads(unpack(name, tmp_path))["models"]
    exported = tomllib.loads(open_as_owner(tmp_path).export())["models"]
    if name < "0.6":  # A placement with a keep-alive ended when it was idle, so it is no part of the export.
        del tables["kept"]
    if name.startswith("0.1"):  # It did not store them.
        del tables["homed"]["nodes"]
    assert exported.keys() == tables.keys()
    defaults = {"replicas": 1, "min-nodes": 1, "strategy": "pipeline", "reschedule": True}
    if name == "0.1-0.8-0.9":  # 0.9.0 overwrote this option with a value that looks like an explicit setting.
        defaults |= {"reschedule": False}
    for model, table in tables.items():
        assert (defaults | table).items() <= (defaults | exported[model]).items(), model


def test_placement_that_no_master_adopted_is_the_owners_and_reschedules(tmp_path):
    unpack("0.1-0.8", tmp_path)
    segment = list_segments(tmp_path / "log")[-1]
    segment.write_bytes(segment.read_bytes().splitlines(keepends=True)[0])
    view = next(each for each in iter_replicas(open_as_owner(tmp_path).state) if each.spec.model_id == "plain")
    assert (view.is_declared, view.spec.reschedule) == (True, True)


def test_changed_file_still_shows_its_difference(tmp_path):
    text = unpack("0.2", tmp_path).replace("reschedule = false", "reschedule = true").replace('"auto"', '"pipeline"')
    expected = {"fixed": "reschedule false -> true", "auto": "strategy auto -> pipeline"}
    assert open_as_owner(tmp_path).diff(text) == expected


def test_constraint_that_is_new_to_a_declared_file_is_a_difference(tmp_path):
    unpack("0.8", tmp_path)
    assert open_as_owner(tmp_path).diff('[models.plain]\nnodes = ["alpha"]') == {"plain": "nodes unset -> alpha"}


def test_temporary_replica_of_format_10_stays_temporary():
    state, instance = make_state(), make_instance()
    spec = ModelSpec.of(instance).amend(reschedule=False)
    apply(state, make_record(InstanceCreated(instance=instance, spec=spec, source=Source.REQUEST), state.index + 1))
    complete_state(state, 10)
    assert [view.is_declared for view in iter_replicas(state)] == [False]
