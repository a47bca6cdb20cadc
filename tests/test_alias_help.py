"""`help()` on a released name shows what replaces it."""

import pydoc

from exo_cli.api import Console, Host
from exo_cli.engine.core.replay import history


def render_help(value):
    return pydoc.render_doc(value, renderer=pydoc.plaintext)


def test_renamed_function_shows_its_signature_and_current_names():
    text = render_help(history.told)
    assert "describe_event(state: " in text
    assert "is_revived: bool = False" in text
    assert history.describe_event.__doc__.splitlines()[0] in text
    assert "`told` is an alias of `describe_event`." in text
    assert "The keyword `is_back` is an alias of `is_revived`." in text


def test_method_that_kept_its_name_shows_only_the_renamed_keyword():
    text = render_help(Console.error)
    assert "as_json: bool = False" in text
    assert [line.strip() for line in text.splitlines() if "alias" in line] == [
        "The keyword `machine` is an alias of `as_json`."
    ]


def test_renamed_attribute_and_plain_method_show_their_current_names():
    assert "An alias of `json_output`." in render_help(Host.machine)
    assert "An alias of `selected_endpoint`." in render_help(Host.chosen)
    assert "show_progress(self, " in render_help(Host.hear)
