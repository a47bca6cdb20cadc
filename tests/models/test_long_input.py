"""Input that exceeds the context, through `exo serve` and Ollama's client, with SmolLM2 on each engine."""

import ollama
import pytest

from tests.models.model_cache import REPOS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
CONTRACT = "The rent is paid yearly. " + "The tenant keeps the garden tidy. " * 50
QUESTION = {"role": "user", "content": "How often is the rent paid?"}
DIALOGUE = [{"role": "user", "content": CONTRACT}, {"role": "assistant", "content": "Noted."}, QUESTION]
OPTIONS = {"temperature": 0, "num_predict": 8}


@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_long_input_gets_a_longer_context_a_notice_or_a_refusal(model_cache, get_cluster, engine):
    [node] = get_cluster(engine)
    model_cache.checkpoint("135m")
    source = model_cache.gguf("135m", "Q8_0") if engine == "llamacpp" else REPOS["135m"]

    def place(*options):
        for instance_id in {runner["instance_id"] for runner in node.exo("runners")}:
            node.run("delete", instance_id, checks=False)  # A resized instance's last runner may outlive it.
        return node.exo("place", source, "--engine", engine, "--context", 256, "--timeout", "30m", *options)["model"]

    with node.serve("--auto-place") as url, ollama.Client(url) as client:
        model = place("--pin")
        answer = "".join(part.message.content for part in client.chat(model, DIALOGUE, options=OPTIONS, stream=True))
        assert answer.endswith("did not see the oldest 2 messages of this conversation.")
        with pytest.raises(ollama.ResponseError, match="prompt is too long"):
            client.chat(model, DIALOGUE, options=OPTIONS, format="json")
        with pytest.raises(ollama.ResponseError, match="prompt is too long"):
            client.generate(model, CONTRACT, options=OPTIONS, raw=True)

        response = client.chat(place(), DIALOGUE, options=OPTIONS)
        assert (response.prompt_eval_count > 256, "Note from exo" in response.message.content) == (True, False)
        assert client.generate(place(), CONTRACT, options=OPTIONS, raw=True).prompt_eval_count > 256
