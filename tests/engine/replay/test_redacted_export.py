"""A redacted log replays like the original across rotations, although the reducer derives IDs from redacted values."""

import pytest

from bench.synthetic_logs import encode_segment_header
from exo_cli.engine.core.declaration import Declaration, Group, Source
from exo_cli.engine.core.events import DeleteReason, InstanceCreated, ModelsDeclared, PlacementDeleted, Record
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.protocol.log_format import (
    SegmentFooter,
    SegmentHeader,
    decode_line,
    decode_lines,
    encode_footer,
    encode_record,
)
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.replay.log_redaction import LogRedactor
from exo_cli.engine.core.state import State, load
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.export import ExportFold, ExportWriter, create_redactor
from exo_cli.engine.replay.source import LogSource, SkipPolicy, fold_native_log
from tests.compat.fixtures import V0_9
from tests.sim.rollouts import RolloutScenario
from tests.support.builders import apply_to_copy, make_card, make_instance, make_record


def write_rotated_log(file, lines, n_per_segment):
    """Write the records of a segment in the current format, and return their final state."""
    state = load(lines[0].state) if isinstance(lines[0], SegmentHeader) else State()
    records = [line for line in lines if isinstance(line, Record)]
    with file.open("wb") as stream:
        for position, record in enumerate(records):
            if position % n_per_segment == 0:
                stream.write(encode_segment_header(state))
            apply(state, record)
            stream.write(encode_record(record))
        stream.write(encode_footer(SegmentFooter(index=state.index, term=state.term, state_hash=state.hash())))
    return state


def assert_export_replays(folder, lines, n_per_segment, first=None, alias_key=""):
    """Assert that the export passes its hashes and ends in the original state under aliases. Return its text."""
    original, export, redactor = folder / "original", folder / "export", create_redactor(alias_key)
    state = write_rotated_log(original, lines, n_per_segment)
    with export.open("wb") as stream, LogSource(str(original)) as source:
        fold = ExportFold(ExportWriter(stream, LogRedactor(redactor), first))
        fold_native_log(fold, source, SkipPolicy(skip_bad=False, skip_unknown=False))
    result = replay(str(export))
    assert result["exit_code"] == 0
    assert result["item"]["state"] == redactor.redact_state(state).dump()
    return export.read_text()


@pytest.mark.parametrize("alias_key", ["", "c-key"], ids=["export", "bug-report"])
@pytest.mark.parametrize("first", [None, 1, 2])
def test_derived_ids_keep_their_meaning_and_stay_private(tmp_path, first, alias_key):
    spec = ModelSpec(model_card=make_card("jo/idle"), replicas=2)
    unloaded = Declaration(model_id="jo/idle", declaration_id="d-file", groups=(Group(spec=spec),))
    placed = make_instance("i-placed", ("a",), model_card=make_card("jo/placed"))
    events = [
        InstanceCreated(instance=placed, source=Source.OWNER, is_implicit=True),
        ModelsDeclared(declarations=(unloaded,), is_implicit=True),
    ]
    records = [make_record(event, index) for index, event in enumerate(events)]
    declarations = apply_to_copy(apply_to_copy(State(), records[0]), records[1]).declarations
    declaration_id, replica_ids = declarations["jo/placed"].declaration_id, declarations["jo/idle"].unloaded_ids
    successor = Declaration(model_id="jo/placed", declaration_id="d-next", ancestor_ids=(declaration_id,))
    records += [
        make_record(PlacementDeleted(placement_id=replica_ids[0], reason=DeleteReason.REQUESTED), 2),
        make_record(ModelsDeclared(declarations=(successor,)), 3),
    ]
    text = assert_export_replays(tmp_path, records, 2, first, alias_key)
    assert not [value for value in ("jo/", declaration_id, *replica_ids) if value in text]


@pytest.mark.long
@pytest.mark.parametrize("home", ["peer-home", "solo-home"])
def test_records_of_a_real_node(tmp_path, home):
    [segment] = (V0_9 / home / "data" / "log").glob("*.log")
    assert_export_replays(tmp_path, decode_lines(segment.read_bytes().splitlines()), 200)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_records_of_simulated_rollouts(tmp_path, seed):
    scenario = RolloutScenario(seed).run()
    disk = next(node.disk for node in scenario.nodes if node.disk.base_index == -1)
    assert_export_replays(tmp_path, list(map(decode_line, disk.lines)), 50)
