"""Declare one more option in a fresh process, and follow it through every layer."""

import importlib.util
import os
import sys
import tempfile
from pathlib import Path

DECLARATION = """
    beam_width: Annotated[int | None, Option("--beams", "Beam width.", metavar="N", maximum=9)]
"""


def declare_option():
    spec = importlib.util.find_spec("exo_cli.engine.core.placement_options")
    assert spec.name not in sys.modules
    source = Path(spec.origin).read_text("utf-8").replace("\n    kv_bits:", f"{DECLARATION}    kv_bits:")
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    exec(compile(source, spec.origin, "exec"), vars(module))


def check_client(folder):
    import typer

    from exo_cli.api import Console, Host
    from exo_cli.cmdutil.placement_file import load_placement_file
    from exo_cli.commands import models, place

    assert "pydantic" not in sys.modules
    command = typer.main.get_command(place.app)
    flags = command.make_context("place", ["tiny", "--beams", "4"], obj=Host(Console())).params
    params = place.build_place_params("tiny", None, flags)
    assert params == {"model": "tiny", "beam_width": 4, "dry_run": False}
    assert ["--beams"] in [each.opts for each in typer.main.get_command(models.app).commands["add"].params]
    (file := folder / "models.toml").write_text("[models.tiny]\nbeams = 4\n")
    assert load_placement_file(str(file)).models[0]["beam_width"] == 4
    return params


def check_node(params, folder):
    import pytest

    from exo_cli.engine.core.errors import UsageError
    from exo_cli.engine.core.instance import Instance
    from exo_cli.engine.core.placement import format_place_command
    from exo_cli.engine.core.scheduler.instances import matching_instances
    from exo_cli.engine.core.scheduler.model_commands import decide_place
    from exo_cli.engine.core.scheduler.model_specs import replacement_command
    from exo_cli.engine.core.scheduler.placement_request import PlacementRequest
    from exo_cli.engine.rpc.handlers.instances import plan_item
    from exo_cli.engine.rpc.handlers.placement_resolver import ResolvedPlacement, build_place_command
    from exo_cli.engine.store.presets import Preset, PresetStore
    from tests.support.builders import make_card, make_instance, make_state
    from tools.manual.schemas import render_schema_files

    def build(**changes):
        return build_place_command(params | changes, make_card("tiny"), "mlx", [])

    with pytest.raises(UsageError, match="--beams: Input should be less than or equal to 9"):
        build(beam_width=10)
    assert format_place_command(build()) == "exo place tiny --beams 4"
    resolved = ResolvedPlacement("tiny", PlacementRequest.for_command(build()), build(), params, {})
    item = plan_item(make_state(), resolved, build())
    assert (item["beam_width"], item["request"]["beam_width"]) == (4, 4)

    [created] = decide_place(make_state(), build(), "x", ())
    instance = Instance.model_validate_json(created.instance.model_dump_json())
    assert (instance.beam_width, replacement_command(make_state(), instance).beam_width) == (4, 4)
    state = make_state(instances=[instance])
    assert [len(matching_instances(state, build(beam_width=width))) for width in (None, 4, 5)] == [1, 1, 0]
    assert "beam_width" not in make_instance().model_dump()

    PresetStore(folder).save(Preset(name="wide", model="tiny", beam_width=4))
    assert PresetStore(folder).get("wide").beam_width == 4
    schemas = render_schema_files()
    assert all("beam_width" in schemas[f"{kind}.schema.json"] for kind in ("Instance", "Model", "State"))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        os.environ["EXO_HOME"] = name
        declare_option()
        check_node(check_client(Path(name)), Path(name))
    print("checked")
