"""Real coding agents meet a repetition loop, and an image that the model cannot read."""

import base64
import io
import json

import pytest
from PIL import Image

from tests.support.coding_agents import create_agent_machine, format_unattended_arguments, start_scripted_node, token

pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "agents"), pytest.mark.timeout(1500)]


def read_requests(recording):
    """Return the recorded requests that offer tools, which leaves out those for a title."""
    return [request for request in map(json.loads, recording.read_text().splitlines()) if request.get("tools")]


@pytest.mark.parametrize(
    ("agent", "cycle"),
    [
        *((agent, "Let me check that once more. ") for agent in ("claude", "codex", "opencode")),
        pytest.param("claude", "No ", id="claude-reaches-its-token-limit-first"),
    ],
)
def test_agent_shows_a_loop_and_does_not_resume_it(tmp_path_factory, script, agent, cycle):
    root = tmp_path_factory.mktemp(agent)
    lines = (f"record {root / 'requests'}", token("A title"), "turn 1:", f"repeat forever {token(cycle)}")
    with create_agent_machine(root, agent) as machine:
        start_scripted_node(machine, script(*lines))
        arguments = format_unattended_arguments(agent, "Hello", "calc.py")
        result = machine.exo("launch", agent, "-m", "coder", "--", *arguments, seconds=900)
    assert result.code == 1, result
    assert "exo ended the answer because the model kept repeating itself" in result.out + result.err
    assert len(read_requests(root / "requests")) == 1


def test_claude_goes_on_after_a_pasted_image(tmp_path_factory, script):
    root = tmp_path_factory.mktemp("claude")
    Image.new("RGB", (32, 32), "red").save(png := io.BytesIO(), "PNG")
    source = {"type": "base64", "media_type": "image/png", "data": base64.b64encode(png.getvalue()).decode()}
    content = [{"type": "image", "source": source}, {"type": "text", "text": "What is this?"}]
    (root / "prompt").write_text(json.dumps({"type": "user", "message": {"role": "user", "content": content}}) + "\n")
    with create_agent_machine(root, "claude") as machine:
        start_scripted_node(machine, script(f"record {root / 'requests'}", token("All done.")))
        launch = f"{machine.program} launch claude -m coder -- -p"
        formats = "--input-format stream-json --output-format stream-json --verbose"
        pasted = machine.shell(f"{launch} {formats} < {root / 'prompt'}", 900).ok()
        continued = machine.shell(f"{launch} --continue 'And now?'", 900).ok()
    assert "All done." in pasted.out
    assert "images were replaced with a note" in pasted.err
    assert "All done." in continued.out
    requests = read_requests(root / "requests")
    assert [json.dumps(request).count("[image omitted: this model reads only text]") for request in requests] == [1, 1]
