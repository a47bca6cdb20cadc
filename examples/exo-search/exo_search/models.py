"""The node calls that load a model, embed, rerank and answer."""

from collections.abc import Callable, Sequence

from exo_cli.api import Client, Host, decode_vector, normalize_model_name, rpc, split_inputs


class Model:
    """A model on the node. A request loads it again if another model has taken its memory in the meantime."""

    def __init__(self, host: Host, client: Client, name: str | None, capability: str) -> None:
        """Load the model if needed, and wait for it. Without a name, take the only placed one. Raises ExoError."""
        self._host = host
        self._client = client
        name = normalize_model_name(name) if name else None
        instance = host.ensure(client, {"model": name, "capability": capability})
        if instance.get("status") != "ready":
            host.wait_until_ready(client, instance, timeout_seconds=None)
        self.name = name or instance["model"]

    def identify_weights(self) -> str:
        """Return a string that changes whenever the name comes to stand for other weights."""
        reply = self._host.follow(self._client.stream(rpc.identify_model(model=self.name)))
        return " ".join(sorted(reply["weights"]))

    def embed(self, texts: Sequence[str]) -> list[tuple[float, ...]]:
        return self._compute_vectors(texts, query=None)

    def rerank(self, query: str, texts: Sequence[str]) -> list[float]:
        """Return a logit for each text. A higher one means that it is more relevant to `query`."""
        return [logit for (logit,) in self._compute_vectors(texts, query)]

    def _compute_vectors(self, texts: Sequence[str], query: str | None) -> list[tuple[float, ...]]:
        vectors = list[tuple[float, ...]]()
        for inputs in split_inputs(texts):
            request = rpc.embed(model=self.name, inputs=inputs, query=query, truncate=True, place=True)
            reply = self._host.follow(self._client.stream(request))  # `call` would time out on a slow machine.
            vectors += map(decode_vector, reply["item"]["vectors"])
        return vectors

    def chat(self, prompt: str, on_text: Callable[[str], None]) -> rpc.Generation:
        """Pass each piece of the answer to `on_text`, and return how the request ended."""

        def handle(event: rpc.GenerationEvent) -> None:
            if event["type"] == "chunk":
                on_text(event["text"])

        request = rpc.chat(model=self.name, messages=[{"role": "user", "content": prompt}], place=True)
        return self._host.follow(self._client.stream(request), handle)["item"]
