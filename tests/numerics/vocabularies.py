"""The real vocabularies in llama.cpp's source that the mlx engine can load."""

from exo_cli.engine.inference.mlx.gguf_import.tokenizer import VOCABULARY_KEYS, Vocabulary
from exo_cli.engine.store.gguf_reader import read_header

REAL_VOCABULARIES = (
    "command-r",
    "deepseek-coder",
    "deepseek-llm",
    "falcon",
    "gemma-4",
    "gpt-2",
    "llama-bpe",
    "llama-spm",
    "phi-3",
    "qwen2",
    "qwen35",
    "refact",
    "starcoder",
)


def build_tokenizer(file):
    return Vocabulary(read_header(file, VOCABULARY_KEYS).metadata).build_tokenizer()
