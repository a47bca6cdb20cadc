"""A llama.cpp server's tokenizer, for requests that ask for a prompt's tokens."""

from exo_cli.engine.inference.llamacpp.backend import Backend


class ServerTokenizer:
    """Implements `QueryTokenizer`. A rendered chat prompt gets the same tokens as in a completion."""

    def __init__(self, backend: Backend, *, raw: bool) -> None:
        self._client = backend.client
        self._metadata = backend.metadata
        self._raw = raw
        self.vocab_size: int | None = backend.metadata.vocab_size
        self._tokens_to_prefetch: list[int] = []
        self._pieces: dict[int, bytes] = {}

    def encode(self, text: str, *, add_special_tokens: bool = False) -> list[int]:
        parts = self._metadata.split_prompt(text, raw=self._raw)
        self._tokens_to_prefetch = self._client.tokenize(parts, add_special_tokens=add_special_tokens or not self._raw)
        return self._tokens_to_prefetch

    def decode(self, tokens: list[int]) -> str:
        text = b"".join(self._client.token_bytes(tokens)).decode(errors="replace")
        return text.removeprefix(" ") if self._metadata.adds_space_prefix else text

    def decode_token(self, token: int) -> str:
        if token not in self._pieces:
            # Also fetch all tokens of the last `encode`, because a request for each would stall other clients.
            tokens = list({token, *self._tokens_to_prefetch})
            self._pieces.update(zip(tokens, self._client.token_bytes(tokens), strict=True))
            self._tokens_to_prefetch = []
        return self._pieces[token].decode(errors="replace")
