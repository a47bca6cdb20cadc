"""Every declared sampling option has the same name and range in a request, a preset and a plugin."""

import json

import pytest
import typer
from pydantic import ValidationError
from typer.testing import CliRunner

from exo_cli.api import chat_options
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.sampling_options import SAMPLING_OPTIONS
from tests.support.fake_hub import write_imported_model
from tests.support.fake_rpc_server import reply_with_chat


def list_edge_values(option):
    """Return each bound of an option and its neighbors."""
    step = 1 if option.value_type is int else 0.0001
    bounds = [bound for bound in (option.minimum, option.exclusive_minimum, option.maximum) if bound is not None]
    return [option.value_type(bound + offset) for bound in bounds for offset in (-step, 0, step)]


@pytest.mark.long
@pytest.mark.parametrize("key", SAMPLING_OPTIONS)
def test_a_flag_accepts_exactly_what_the_node_does(exo, node, key):
    requests = node(chat=reply_with_chat("x")).requests
    option = SAMPLING_OPTIONS[key]
    for value in list_edge_values(option):
        result = exo("chat", "hi", f"{option.flag}={value}")
        try:
            Sampling(**{key: value})
        except ValidationError:
            assert (result.code, option.flag in result.err) == (2, True)
        else:
            assert (result.code, requests[-1]["params"]["sampling"]) == (0, {key: value})


def test_a_preset_takes_every_flag(exo, home, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    write_imported_model(home / "models/org--tiny")
    flags = [f"{option.flag}=1" for option in SAMPLING_OPTIONS.values()]
    assert exo("models", "add", "mine", "--from", "org/tiny", *flags).code == 0
    item = json.loads(exo("models", "show", "mine", "-o", "json").out)["item"]
    assert item["sampling"] == dict.fromkeys(SAMPLING_OPTIONS, 1)


def test_a_plugin_takes_single_options():
    app = typer.Typer()

    @app.command()
    def ask(ctx: typer.Context, top_p: chat_options.TopP = None, max_tokens: chat_options.MaxTokens = None):
        typer.echo(json.dumps(chat_options.build_sampling_params(ctx.params)))

    assert json.loads(CliRunner().invoke(app, ["--top-p", "0.5"]).output) == {"top_p": 0.5}
    assert CliRunner().invoke(app, ["--max-tokens", "0"]).exit_code == 2
    assert not hasattr(chat_options, "TopQ")
