"""Write tests/data/embeddings with sentence-transformers, which needs PyTorch and is therefore not locked.

    python -m venv build/reference && build/reference/bin/pip install sentence-transformers
    build/reference/bin/python -m tests.models.embedding_reference

The data holds that library's outputs for two published models, and tiny random models as it saves and runs them.
"""

import json
import shutil
import tempfile
from pathlib import Path

DATA = Path(__file__).parents[1] / "data" / "embeddings"
EMBEDDER, RERANKER = "sentence-transformers/all-MiniLM-L6-v2", "cross-encoder/ms-marco-MiniLM-L6-v2"
QUERY = "How many people live in Berlin?"
TEXTS = (
    "Berlin is well known for its museums.",
    "About 3.7 million people live in the German capital.",
    "  Grüße aus München, 東京 and 🙂 [SEP]\n",
    "x",
    "def population(city): return CENSUS[city]",
    "Trains leave Berlin every hour. " * 45 + "Cats sleep for most of the day. " * 45,
)
TINY_QUERY, TINY_TEXTS = "a b c", ("a", " b c d e f g h ", "h g f e d c", "a c e g b d f h h " * 12)
_ROPE = {
    "full_attention": {"rope_type": "default", "rope_theta": 50.0},
    "sliding_attention": {"rope_type": "default", "rope_theta": 5.0},
}
_DECODER = {"num_key_value_heads": 1, "head_dim": 8}
# Name: architecture, config, pooling (None for a reranker), sizes of Dense modules, whether it normalizes.
TINY_MODELS = {
    "bert": ("bert", {}, "cls", (8,), False),
    "roberta": ("roberta", {"type_vocab_size": 1}, "max", (), True),
    "modernbert": ("modernbert", {"local_attention": 8, "rope_parameters": _ROPE}, "mean", (), True),
    "qwen3": ("qwen3", _DECODER, "lasttoken", (), True),
    "gemma3": (
        "gemma3_text",
        _DECODER
        | {
            "use_bidirectional_attention": True,
            "sliding_window": 8,
            "rope_parameters": _ROPE,
            "query_pre_attn_scalar": 8,
            "sliding_window_pattern": 2,
        },
        "mean",
        (64, 16),
        True,
    ),
    "xlm-roberta-reranker": ("xlm-roberta", {"type_vocab_size": 1}, None, (), False),
    "modernbert-reranker": ("modernbert", {"local_attention": 8}, None, (), False),
}


def load_reference(name):
    return json.loads((DATA / "outputs.json").read_text())[name]


def save_tiny_model(folder, architecture, options, pooling, dense_sizes, normalize):
    import tokenizers
    import torch
    import transformers
    from sentence_transformers import SentenceTransformer, models

    torch.manual_seed(0)
    vocabulary = {token: index for index, token in enumerate(["<s>", "<pad>", "</s>", "<unk>", *"abcdefgh "])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [], unk_token="<unk>"))
    tokenizer.post_processor = tokenizers.processors.TemplateProcessing(
        "<s> $A </s>", "<s> $A </s> $B:1 </s>:1", [("<s>", 0), ("</s>", 2)]
    )
    sizes = {
        "vocab_size": 16,
        "hidden_size": 16,
        "intermediate_size": 16,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
    }
    positions = 82 if "roberta" in architecture else 80
    config = transformers.AutoConfig.for_model(
        architecture, **sizes, **options, max_position_embeddings=positions, pad_token_id=1, num_labels=1
    )
    network = (transformers.AutoModel if pooling else transformers.AutoModelForSequenceClassification).from_config(
        config
    )
    for parameter in network.parameters():
        parameter.data += 0.3 * torch.randn_like(parameter)
    with tempfile.TemporaryDirectory() as staging:
        base = staging if pooling else folder
        network.save_pretrained(base)
        transformers.PreTrainedTokenizerFast(
            tokenizer_object=tokenizer, pad_token="<pad>", model_max_length=80
        ).save_pretrained(base)
        if pooling:
            modules = [models.Transformer(base, max_seq_length=70), models.Pooling(16, pooling)]
            modules += [*map(models.Dense, (16, *dense_sizes), dense_sizes), *[models.Normalize()] * normalize]
            prompts = {"query": "a b ", "document": "h "}
            model = SentenceTransformer(modules=modules, prompts=prompts, default_prompt_name="document")
            model.save(str(folder), create_model_card=False)


def main():
    import torch
    from sentence_transformers import CrossEncoder, SentenceTransformer

    def score(model, query, texts):
        return CrossEncoder(model).predict([(query, text) for text in texts], activation_fn=torch.nn.Identity())[
            :, None
        ]

    shutil.rmtree(DATA, ignore_errors=True)
    outputs = {EMBEDDER: SentenceTransformer(EMBEDDER).encode(list(TEXTS)), RERANKER: score(RERANKER, QUERY, TEXTS)}
    for name, spec in TINY_MODELS.items():
        save_tiny_model(folder := str(DATA / name), *spec)
        is_reranker = name.endswith("reranker")
        outputs[name] = (
            score(folder, TINY_QUERY, TINY_TEXTS)
            if is_reranker
            else SentenceTransformer(folder).encode(list(TINY_TEXTS))
        )
    rounded = {name: values.astype(float).round(6).tolist() for name, values in outputs.items()}
    (DATA / "outputs.json").write_text(json.dumps(rounded) + "\n")


if __name__ == "__main__":
    main()
