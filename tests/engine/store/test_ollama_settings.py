"""The layers of an Ollama model besides its weights are applied or refused."""

import json
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import AuthError, InfeasibleError
from exo_cli.engine.core.events import InstanceCreated
from exo_cli.engine.core.reducer import apply_to_copy
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.replay.export import create_redactor
from exo_cli.engine.rpc.handlers.generate import _apply_preset
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers
from exo_cli.engine.store.presets import Preset
from tests.engine.core.test_gguf import STRING, make_gguf, make_metadata
from tests.engine.store.test_external_gguf import write_file
from tests.engine.store.test_locations import make_store
from tests.support.builders import make_instance, make_record
from tests.support.fake_hub import sha256

JINJA = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>{% endfor %}"
WEIGHTS = make_gguf(make_metadata(tokenizer__chat_template=(STRING, JINJA)))
CHATML = "{{- range .Messages }}<|im_start|>{{ .Role }}\n{{ .Content }}<|im_end|>\n{{ end }}<|im_start|>assistant\n"
TRANSLATOR = "Translate to French: {{ .Prompt }}"
EXAMPLES = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Ahoy"}]


def create_model(home, name, weights=WEIGHTS, *, is_pulled=False, **contents):
    """Write the manifest and blobs that `ollama create` writes, or `ollama pull`."""
    layers = []
    for kind, value in {"model": weights, **contents}.items():
        text = json.dumps(value) if isinstance(value, dict | list) else value
        content = text.encode() if isinstance(text, str) else text
        write_file(home / f".ollama/models/blobs/sha256-{sha256(content)}", content)
        layers.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{sha256(content)}"})
    if not is_pulled:
        layers[0]["from"] = "base:latest"
    manifest = home / ".ollama/models/manifests/registry.ollama.ai/library" / name / "latest"
    write_file(manifest, json.dumps({"layers": layers}).encode())


async def list_items(home):
    node = SimpleNamespace(node_id="a", state=State(), store=make_store(home))
    return (await LocalModelHandlers(node).models({}, None))["items"]


async def test_names_that_share_weights_keep_their_own_settings(tmp_path):
    params = {"temperature": 0.5, "num_ctx": 128, "num_predict": -1, "stop": ["Arr"], "num_gpu": 0, "mirostat": 2}
    create_model(tmp_path, "base", license="MIT")
    create_model(tmp_path, "pirate", system="Be a pirate.", params=params, messages=EXAMPLES)
    store = make_store(tmp_path)
    assert Preset.of_model(await store.resolve("ollama/base")) is None
    preset = Preset.of_model(await store.resolve("ollama/pirate"))
    chat = preset.apply_defaults(ChatParams(messages=({"role": "user", "content": "Who?"},)))
    assert [message.content for message in chat.messages] == ["Be a pirate.", "Hi", "Ahoy", "Who?"]
    assert (chat.sampling.temperature, chat.stop, preset.context_tokens) == (0.5, ("Arr",), 128)
    assert preset.apply_defaults(chat) == chat  # As after a preset that was made from its Modelfile.

    base, pirate = await list_items(tmp_path)
    assert "system" not in base
    assert (pirate["system"], pirate["messages"], pirate["source"]) == ("Be a pirate.", EXAMPLES, "ollama")
    assert pirate["warning"] == "sets mirostat, which exo does not use"


@pytest.mark.parametrize(
    ("layers", "reason"),
    [
        ({"adapter": b"GGUF"}, "adapter"),
        ({"template": TRANSLATOR}, "TEMPLATE"),
        ({"template": "{{ if .Tools }}{{ .Tools }}{{ else }}Rhyme.{{ end }}" + CHATML}, "TEMPLATE"),
        ({"params": {"temperature": "hot"}}, "temperature: expected a number"),
        ({"params": "{"}, "JSON"),
        ({"messages": [{"role": "tool", "content": ""}]}, "role"),
        ({"messages": EXAMPLES * 2000}, "exceed"),
    ],
)
async def test_layer_that_cannot_be_applied_refuses_the_model(tmp_path, layers, reason):
    create_model(tmp_path, "odd", **layers)
    with pytest.raises(InfeasibleError, match=f"ollama/odd runs only in Ollama: .*{reason}"):
        await make_store(tmp_path).resolve("ollama/odd")
    [item] = await list_items(tmp_path)
    assert item["state"] == "unsupported"
    assert reason in item["warning"]


@pytest.mark.parametrize(
    "template",
    [CHATML, "{{ .Prompt }}", "{{ if .Tools }}You may call{{ range .Tools }} one{{ end }} now.{{ end }}" + CHATML],
)
async def test_port_of_the_chat_template_is_accepted(tmp_path, template):
    create_model(tmp_path, "mine", template=template)
    assert (await make_store(tmp_path).resolve("ollama/mine")).preset is None


async def test_template_of_a_pulled_model_is_accepted_also_where_it_is_inherited(tmp_path):
    create_model(tmp_path, "official", template=TRANSLATOR, is_pulled=True)
    create_model(tmp_path, "mine", template=TRANSLATOR, system="Be brief.")
    assert [item["state"] for item in await list_items(tmp_path)] == ["complete", "complete"]


async def test_prompts_reach_neither_a_redacted_log_nor_a_guest(tmp_path):
    create_model(tmp_path, "mine", system="Be a pirate.", messages=EXAMPLES)
    card = await make_store(tmp_path).resolve("ollama/mine")
    record = make_record(InstanceCreated(instance=make_instance(card=card)))
    state = apply_to_copy(State(), record)
    redactor = create_redactor()
    redacted = redactor.redact_record(record).model_dump_json() + json.dumps(redactor.redact_state(state).dump())
    for secret in ("pirate", "Ahoy"):
        assert (secret in record.model_dump_json(), secret in redacted) == (True, False)

    chat = ChatParams(messages=({"role": "user", "content": "Who?"},))
    query = ChatParams(messages=chat.messages, tokenizer_query={"form": "text"})
    preset, guest = Preset.of_model(card), {"stored_only": True}
    assert _apply_preset(preset, query, {}).messages == _apply_preset(preset, chat, guest).messages != chat.messages
    with pytest.raises(AuthError, match="a guest cannot read"):
        _apply_preset(preset, query, guest)
