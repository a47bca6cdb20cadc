"""The requests of real coding agents keep their prefixes on the way to an engine."""

import pytest

from tests.support.agent_recordings import FIRST, FOLLOW_UP, RECORDED_AGENTS, SECOND, SUBTASKS, THIRD, record_requests

pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "agents"), pytest.mark.timeout(1500)]


def find_prompt(request, prompts):
    """Return the first of `prompts` that a request holds, which identifies its conversation."""
    return next((prompt for message in request.messages for prompt in prompts if prompt in message.content), None)


@pytest.mark.parametrize("agent", RECORDED_AGENTS)
def test_each_request_extends_the_one_before(tmp_path_factory, agent):
    requests = record_requests(tmp_path_factory.mktemp(agent), agent)
    prompts, latest = (FIRST, SECOND, THIRD, *SUBTASKS), {}
    steps = [request for request in requests if request.tools and not request.json_schema]
    for request in steps:
        earlier = latest.get(prompt := find_prompt(request, prompts), request)
        assert request.listed_tools == earlier.listed_tools
        assert request.messages[: len(earlier.messages)] == earlier.messages
        latest[prompt] = request
    assert latest.keys() == set(prompts)
    assert find_prompt(latest[FIRST], [FOLLOW_UP])
