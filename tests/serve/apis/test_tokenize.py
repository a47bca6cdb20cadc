"""The tokenizer routes, from the request body through a real tokenizer to the response body."""

import json

import pytest
from tokenizers import Tokenizer

from exo_cli.api import UsageError
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.inference.text.tokenizer_query import answer_tokenizer_query
from tests.engine.inference.tiny_models import write_tokenizer
from tests.serve.client import MESSAGES
from tests.support.fake_rpc_server import reply_with_chat

TEMPLATE = "{% for message in messages %}[{{ message.role }}]{{ message.content }}{% endfor %}[assistant]"


@pytest.fixture
def reference(node, tmp_path):
    write_tokenizer(tmp_path)
    (tmp_path / "chat_template.jinja").write_text(TEMPLATE)
    tokenizer = load_tokenizer(tmp_path, {"model_type": "llama", "vocab_size": 256})

    def chat(params):
        request = ChatParams.model_validate({key: params[key] for key in params.keys() & ChatParams.model_fields})
        try:
            *deltas, _ = answer_tokenizer_query(request, tokenizer, 512)
        except EngineError as error:
            raise UsageError(str(error), "exo chat --help") from None
        return (yield from reply_with_chat(*(delta.text for delta in deltas))(params))

    node(chat=chat)
    return Tokenizer.from_file(str(tmp_path / "tokenizer.json"))


@pytest.mark.parametrize("text", ["", "Gr\u00fc\u00df dich", "long " * 3000], ids=len)
async def test_text_survives_a_round_trip(api, reference, text):
    tokens = reference.encode(text).ids
    for field in ("content", "prompt"):
        body = (await api.request("POST", "/tokenize", {field: text})).body
        assert body == {"tokens": tokens, "count": len(tokens), "max_model_len": 512}
    assert (await api.request("POST", "/detokenize", {"tokens": tokens})).body == {"content": text, "prompt": text}


async def test_messages_are_rendered_and_split_into_pieces(api, reference):
    prompt = (await api.request("POST", "/apply-template", {"messages": MESSAGES})).body["prompt"]
    assert prompt == "[user]hi[assistant]"
    tokens = (await api.request("POST", "/tokenize", {"messages": MESSAGES, "with_pieces": True})).body["tokens"]
    assert [token["id"] for token in tokens] == reference.encode(prompt).ids
    assert "".join(token["piece"] for token in tokens) == prompt


@pytest.mark.parametrize(
    ("path", "body", "message"),
    [
        ("/tokenize", {"content": "a", "prompt": "b"}, "exactly one of"),
        ("/apply-template", {"messages": MESSAGES, "add_generation_prompt": False}, "false is not supported"),
        ("/detokenize", {"tokens": [256]}, "out of range"),
    ],
)
async def test_invalid_requests_get_400_without_command_line_help(api, reference, path, body, message):
    response = await api.request("POST", path, body)
    assert (response.status, message in response.error["message"]) == (400, True)
    assert "--help" not in json.dumps(response.body)


async def test_engine_that_ignores_the_query_is_reported(api, node):
    node(chat=reply_with_chat("Hello"))
    assert (await api.request("POST", "/tokenize", {"content": "a"})).error["code"] == "unsupported"
