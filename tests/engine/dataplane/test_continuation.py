"""An answer that continues from its text, because its engine reports no tokens."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.chunks import CallChunk, Finish, TokenChunk, Usage
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.dataplane.response import ResponseTracker

QUESTION = ChatMessage(role="user", content="Go")


def make_text(text, total_tokens=1, kind="text"):
    return TokenChunk(task_id="t", sequence=0, text=text, kind=kind, total_tokens=total_tokens)


@given(st.lists(st.lists(st.sampled_from([" a", "b", "\nc"]), min_size=1, max_size=4), min_size=2, max_size=4))
def test_each_attempt_gets_all_earlier_text_and_the_remaining_limit(attempts):
    response = ResponseTracker(ChatParams(messages=(QUESTION,), sampling=Sampling(max_tokens=20)), 0)
    delivered = []
    for tokens in attempts:
        if delivered:
            response.continue_from_text()
            assert [each.content for each in response.request.messages] == ["Go", "".join(delivered)]
        assert response.start_attempt("hosted:s").sampling.max_tokens == 20 - len(delivered)
        delivered += (response.add_chunk(make_text(text, count), 1).text for count, text in enumerate(tokens, 1))
    usage = Usage(prompt_tokens=5 + len(delivered) - len(tokens), tokens=len(tokens))
    total = response.finish(Finish(task_id="t", sequence=0, reason="stop", usage=usage), 2).usage
    assert (response.text, total.prompt_tokens, total.tokens) == ("".join(delivered), 5, len(delivered))


@given(st.lists(st.sampled_from(["x", "\n", "  ", " y"]), min_size=1, max_size=8), st.integers(0, 8))
def test_white_space_at_the_break_is_not_repeated(tokens, n_sent):
    whole, sent = "".join(["if", *tokens]), "".join(["if", *tokens[:n_sent]])
    response = ResponseTracker(ChatParams(messages=(QUESTION,)), 0)
    response.add_chunk(make_text(sent), 1)
    response.continue_from_text()
    rest = whole.removeprefix(response.start_attempt("hosted:s").messages[-1].content.strip())
    chunks = filter(None, (response.add_chunk(make_text(character), 1) for character in rest))
    assert sent + "".join(chunk.text for chunk in chunks) == whole == response.text


@pytest.mark.parametrize(
    ("options", "chunks"),
    [
        ({}, [make_text("Hm", kind="reasoning")]),
        ({}, [make_text("a"), CallChunk(task_id="t", sequence=0, call=ToolCall(id="c", name="f", arguments="{}"))]),
        ({"json_schema": "{}"}, [make_text("{")]),
        ({"sampling": Sampling(max_tokens=1)}, [make_text("a")]),
    ],
    ids=["reasoning", "call", "schema", "limit"],
)
def test_text_does_not_always_suffice(options, chunks):
    response = ResponseTracker(ChatParams(messages=(QUESTION,), **options), 0)
    for chunk in chunks:
        response.add_chunk(chunk, 1)
    assert response.continuation is None
