"""`json.loads` accepts nesting that breaks `repr`, `json.dumps` and recursive Python code. Its callers must not."""

import pytest

from exo_cli.engine.core.lib.json_values import parse_untrusted_json
from exo_cli.engine.core.protocol.messages import InvalidMessageError, decode_envelope
from exo_cli.engine.core.tasks import ToolCall
from exo_cli.engine.inference.text.chat_template import _parse_replayed_arguments
from exo_cli.engine.system.filesystem.files import parse_json_object
from exo_cli.engine.system.json_http import parse_object


def nest(depth):
    return '{"v":' * depth + "1" + "}" * depth


def test_limit_counts_arrays_and_objects():
    assert parse_untrusted_json(nest(200))
    with pytest.raises(RecursionError):
        parse_untrusted_json(f"[1, {nest(200)}]")


@pytest.mark.parametrize("depth", [5000, 48_000])
def test_deep_json_is_invalid_input(depth):
    text = nest(depth)
    with pytest.raises(InvalidMessageError, match="invalid JSON"):
        decode_envelope(text.encode())
    with pytest.raises(ValueError, match="nested too deeply"):
        parse_json_object(text, "config.json")
    with pytest.raises(ConnectionError):
        parse_object(text.encode())
    assert _parse_replayed_arguments(ToolCall(id="a", name="f", arguments=text)) == {"arguments": text}
