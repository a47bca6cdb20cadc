"""A tokenizer with remote code is loaded before the weights are downloaded."""

import base64
import json

import pytest

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.models.weight_files import FileSelection
from tests.engine.store.hub.test_download import Downloader
from tests.support.fake_hub import REQUIRED_FILES, FakeHub, serve_hub

pytestmark = pytest.mark.long

# Uses the same library functions as Kimi K2's tokenizer.
TIKTOKEN_CODE = b"""
import tiktoken
from tiktoken.load import load_tiktoken_bpe
from transformers.models.gpt2.tokenization_gpt2 import bytes_to_unicode
from transformers.tokenization_utils import PreTrainedTokenizer

class Bytes(PreTrainedTokenizer):
    vocab_files_names, vocab_size = {"vocab_file": "tiktoken.model"}, 256

    def __init__(self, vocab_file, **options):
        self.bpe = tiktoken.Encoding("b", pat_str=".", mergeable_ranks=load_tiktoken_bpe(vocab_file), special_tokens={})
        super().__init__(**options)

    def get_vocab(self): return {piece: token for token, piece in bytes_to_unicode().items()}
    def _tokenize(self, text): return [bytes_to_unicode()[token] for token in self.bpe.encode(text)]
    def _convert_token_to_id(self, piece): return self.get_vocab()[piece]
    def _convert_id_to_token(self, token): return bytes_to_unicode()[token]
"""


@pytest.fixture
def fetch(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_MODULES_CACHE", str(tmp_path / "modules"))
    files = {name: content for name, content in REQUIRED_FILES.items() if name != "tokenizer.json"} | {
        "tiktoken.model": b"".join(b"%b %d\n" % (base64.b64encode(bytes([i])), i) for i in range(256)),
        "tokenizer_config.json": json.dumps({"auto_map": {"AutoTokenizer": ["tokenization.Bytes", None]}}).encode(),
        "tokenization.py": TIKTOKEN_CODE,
    }
    with serve_hub(FakeHub(files=files)) as hub:
        yield Downloader(hub, tmp_path / "org--tiny")


def test_tiktoken_tokenizer_passes(fetch):
    fetch(selection=FileSelection(code=True))
    assert fetch.files() == fetch.hub.files


def test_missing_package_fails_before_weights(fetch):
    fetch.hub.files["tokenization.py"] += b"import absent_package\n"
    with pytest.raises(BadDataError, match=r"weights were not downloaded: .*absent_package"):
        fetch(selection=FileSelection(code=True))
    assert fetch.hub.requested_ranges() == []
