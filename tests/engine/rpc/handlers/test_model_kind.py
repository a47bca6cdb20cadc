"""Model classification, and the refusals that precede any download."""

import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.models.capabilities import read_pooling_settings
from exo_cli.engine.core.tasks import ChatParams, EmbeddingParams, ImageParams
from exo_cli.engine.rpc.handlers.benchmark import select_instance
from exo_cli.engine.rpc.handlers.router import RequestRouter
from exo_cli.engine.rpc.server import discard_event
from tests.engine.rpc.handlers.test_router import FakeNode, make_chat
from tests.support.builders import make_instance, make_node_facts, make_state

SIZES = {"hidden_size": 64, "num_hidden_layers": 2, "vocab_size": 100, "max_position_embeddings": 32768}
POOLED = {"modules.json": {}}
EMBED, RERANK = EmbeddingParams(inputs=("a",)), EmbeddingParams(inputs=("a",), query="b")


def build_card(family, model_class, files=(), **config):
    config |= {"model_type": family, "architectures": [model_class]}
    return card_from_config(
        "org/m", SIZES | config | read_pooling_settings(files.__contains__, files.__getitem__), 1 << 20
    )


BERT, LLAMA = build_card("bert", "BertModel"), build_card("llama", "LlamaForCausalLM")


@pytest.mark.parametrize(
    ("files", "capabilities", "context"),
    [
        ({}, None, 32768),
        (POOLED, ("embedding",), 8192),
        (POOLED | {"sentence_bert_config.json": {"max_seq_length": 256}}, ("embedding",), 256),
        (POOLED | {"tokenizer_config.json": {"model_max_length": 10**30}}, ("embedding",), 8192),
        (POOLED | {"config_sentence_transformers.json": {"model_type": "CrossEncoder"}}, None, 32768),
    ],
)
def test_decoder_is_classified_by_its_other_files(files, capabilities, context):
    card = build_card("qwen3", "Qwen3ForCausalLM", files)
    assert (card.capabilities, card.context_length) == (capabilities, context)


def make_node(card, engine="auto", engines=("mlx-embedding", "mlx", "acme"), declared=()):
    async def resolve(_name):
        return card

    node = FakeNode()
    node.state = make_state(nodes={"a": make_node_facts(engines=engines, plugin_capabilities=declared)})
    node.store.resolve, node.engine_name = resolve, lambda _requested: engine
    return node


async def route(node, params):
    return (
        await RequestRouter(node).route("org/m", params, discard_event, may_place=True, place_options={"client": "me"})
    ).instance


@pytest.mark.parametrize(
    ("card", "params", "options", "message"),
    [
        (LLAMA, EMBED, {}, "org/m does not support embeddings, only text generation"),
        (BERT, make_chat("hi"), {}, "does not support text generation"),
        (BERT, RERANK, {}, "does not support reranking"),
        (BERT, EMBED, {"engines": ("mlx",)}, "[multimodal]"),
        (BERT, EMBED, {"engine": "acme"}, "the acme engine does not support embeddings"),
        (LLAMA, make_chat("hi"), {"engine": "mlx-embedding"}, "the mlx-embedding engine cannot run org/m"),
        (build_card("mpnet", "MPNetModel", POOLED), EMBED, {}, "'mpnet', which is not supported for embeddings"),
        (build_card("bert", "BertForSequenceClassification", num_labels=2), RERANK, {}, "does not support"),
    ],
)
async def test_nothing_is_placed_for_a_request_that_cannot_be_served(card, params, options, message):
    node = make_node(card, **options)
    with pytest.raises(ExoError) as caught:
        await route(node, params)
    assert message in " ".join([caught.value.message, *caught.value.hints])
    assert not node.state.instances


@pytest.mark.parametrize("default_engine", ["auto", "mlx"])
async def test_embedding_model_gets_its_engine(default_engine):
    assert (await route(make_node(BERT, default_engine), EMBED)).engine == "mlx-embedding"


@pytest.mark.parametrize("params", [EMBED, RERANK, ImageParams(prompt="a cat")])
async def test_plugin_serves_only_what_it_declares(params):
    node = make_node(LLAMA, "acme", declared=(f"acme:{params.capability}",))
    assert (await route(node, params)).engine == "acme"
    with pytest.raises(ExoError, match="does not support text generation"):
        await route(node, make_chat("hi"))


def test_decoder_that_cannot_embed_still_generates_text():
    card = build_card("mistral", "MistralForCausalLM", POOLED)
    assert (card.capabilities, card.context_length) == (None, 32768)


def make_node_running(*models):
    """Return a node without the extra that has a ready instance for each (engine, capabilities)."""
    instances = [
        make_instance(name, card=LLAMA.model_copy(update={"model_id": name, "capabilities": kinds}), engine=engine)
        for name, (engine, kinds) in zip("ij", models, strict=False)
    ]
    node = FakeNode()
    node.state = make_state(instances=instances, runners={f"{each.instance_id}-0": "Ready" for each in instances})
    return node


@pytest.mark.parametrize(
    ("models", "params", "expected"),
    [
        ([("mlx-diffusion", ("image",))] * 2, ImageParams(prompt="a"), "exo image --model i"),
        ([("mlx-diffusion", ("image",))], ImageParams(prompt="a", image="YQ=="), "no instance supports image edits"),
        (
            [("mlx", ("completion", "vision"))],
            ChatParams(messages=({"role": "user", "content": "a", "images": ({"data": "YQ=="},)},)),
            "requires the multimodal extra",
        ),
    ],
)
async def test_error_for_a_request_without_a_model(models, params, expected):
    with pytest.raises(ExoError) as caught:
        await RequestRouter(make_node_running(*models)).route(None, params, discard_event)
    assert expected in " ".join([caught.value.message, *caught.value.hints])


async def test_embedding_model_is_no_default_for_chat_or_bench():
    node = make_node_running(("mlx-embedding", ("embedding",)), ("mlx", None))
    assert (await RequestRouter(node).route(None, make_chat("hi"), discard_event)).instance.instance_id == "j"
    assert (await select_instance(node, None)).instance_id == "j"
