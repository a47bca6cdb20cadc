"""The layers of an Ollama model besides its weights are applied or refused."""

import json
import shutil
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import AuthError, BadDataError, InfeasibleError
from exo_cli.engine.core.events import InstanceCreated
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.replay.export import create_redactor
from exo_cli.engine.rpc.handlers.generate import _apply_preset
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers
from exo_cli.engine.rpc.handlers.presets import PresetHandlers
from exo_cli.engine.store.external_gguf import find_ollama_projector
from exo_cli.engine.store.go_template import adds_phrases, list_phrases
from exo_cli.engine.store.presets import Preset
from exo_cli.engine.store.stamps import read_version
from tests.engine.core.test_gguf import STRING, make_gguf, make_metadata
from tests.engine.store.test_external_gguf import write_file
from tests.engine.store.test_locations import make_store
from tests.support.builders import apply_to_copy, make_instance, make_record
from tests.support.fake_hub import FakeHub, serve_hub, sha256

JINJA = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>{% endfor %}"
WEIGHTS = make_gguf(make_metadata(tokenizer__chat_template=(STRING, JINJA)))
CHATML = "{{- range .Messages }}<|im_start|>{{ .Role }}\n{{ .Content }}<|im_end|>\n{{ end }}<|im_start|>assistant\n"
TRANSLATOR = "Translate to French: {{ .Prompt }}"
DATED_JINJA = '{{- "Knowledge ends: June 2024\\n" }}{% if tools %}Reply with a call in JSON.{% endif %}' + JINJA
DATED = "<|im_start|>system\nKnowledge ends: June 2024\n{{ .System }}<|im_end|>" + CHATML
PUBLISHERS_BLOB = "/Users/ollama/.ollama/models/blobs/sha256-0a"
EXAMPLES = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Ahoy"}]


def create_model(home, name, weights=WEIGHTS, *, source="base:latest", **contents):
    """Write a model's blobs and manifest, and return that. `source` is the `from` field of its weights."""
    layers = []
    for kind, value in {"model": weights, **contents}.items():
        text = json.dumps(value) if isinstance(value, dict | list) else value
        content = text.encode() if isinstance(text, str) else text
        write_file(home / f".ollama/models/blobs/sha256-{sha256(content)}", content)
        layers.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{sha256(content)}"})
    if source:
        layers[0]["from"] = source
    manifest = home / ".ollama/models/manifests/registry.ollama.ai/library" / name / "latest"
    write_file(manifest, json.dumps({"layers": layers}).encode())
    return {"layers": layers}


def write_blob(home, document):
    content = json.dumps(document).encode()
    return write_file(home / f".ollama/models/blobs/sha256-{sha256(content)}", content)


def link_manifest(home, name, manifest):
    """Tag a manifest in Ollama's newer index."""
    link = home / ".ollama/models/manifests-v2/ollama.com/library" / name / "latest"
    link.parent.mkdir(parents=True)
    link.symlink_to(f"../../../../blobs/{write_blob(home, manifest).name}")


def make_child(home, runner, manifest):
    return {"runner": runner, "digest": write_blob(home, manifest).name.replace("-", ":")}


def remove_old_index(home):
    shutil.rmtree(home / ".ollama/models/manifests")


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
        ({"template": "{{" * 200_000}, "unclosed"),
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


@pytest.mark.parametrize("source", [None, PUBLISHERS_BLOB])
async def test_template_of_a_pulled_model_is_accepted_also_where_it_is_inherited(tmp_path, source):
    create_model(tmp_path, "official", template=TRANSLATOR, source=source)
    create_model(tmp_path, "mine", template=TRANSLATOR, system="Be brief.")
    assert [item["state"] for item in await list_items(tmp_path)] == ["complete", "complete"]


async def test_template_added_to_a_local_file_is_refused(tmp_path):
    blob = tmp_path / f".ollama/models/blobs/sha256-{sha256(WEIGHTS)}"
    create_model(tmp_path, "by-blob", template=TRANSLATOR, source=str(blob))
    create_model(tmp_path, "by-name", template=TRANSLATOR, source="model.gguf")
    create_model(tmp_path, "moved", template=TRANSLATOR, source="/Users/me/.ollama/models/blobs/sha256-0a")
    assert [item["state"] for item in await list_items(tmp_path)] == ["unsupported"] * 3


@pytest.mark.parametrize(
    ("template", "is_custom"),
    [(DATED, False), ("[INST]<<SYS>>User: {{ .Prompt }}", False), ("Reply in JSON: {{ .Prompt }}", True)],
)
def test_templates_are_compared_by_phrases(template, is_custom):
    assert adds_phrases(list_phrases(template), DATED_JINJA) == is_custom


@pytest.mark.parametrize("unit", ["<", "{{ if .A }}"])
def test_long_template_takes_linear_time(unit):
    assert list_phrases(unit * 100_000 + "Rhyme") == {"rhyme"}


async def test_modelfile_exported_from_ollama_is_judged_like_its_model(tmp_path):
    weights = make_gguf(make_metadata(tokenizer__chat_template=(STRING, DATED_JINJA)))
    create_model(tmp_path, "official", weights, template=TRANSLATOR, source=None)
    handlers = PresetHandlers(SimpleNamespace(node_id="a", state=State(), store=make_store(tmp_path)))
    params = {"name": "mine", "from": f"{tmp_path}/.ollama/models/blobs/sha256-{sha256(weights)}", "replace": True}
    for template in (TRANSLATOR, DATED):
        assert (await handlers.add_preset(params | {"template": template}, None))["item"]["model"] == "mine"
    with pytest.raises(BadDataError, match="adds words"):
        await handlers.add_preset(params | {"template": "Rhyme. " + DATED}, None)


@pytest.mark.long
async def test_template_of_a_model_that_is_not_downloaded_comes_from_the_hub(tmp_path):
    hub = FakeHub()
    hub.files["tokenizer_config.json"] = json.dumps({"chat_template": DATED_JINJA}).encode()
    with serve_hub(hub):
        store = make_store(tmp_path, EXO_OFFLINE="0", HF_ENDPOINT=hub.url)
        assert DATED_JINJA in await store.read_chat_templates(await store.resolve("org/tiny"))
    assert store.models("org/tiny") == []


async def test_newer_index_gives_a_models_settings_projector_and_version(tmp_path):
    store = make_store(tmp_path)
    current = create_model(tmp_path, "pirate", system="Be a pirate.", projector="eyes")
    card = await store.resolve("ollama/pirate")
    version = read_version(store.locations, card)
    create_model(tmp_path, "pirate", system="Be stale.")
    assert read_version(store.locations, card) != version
    link_manifest(tmp_path, "pirate", current)
    assert [item["system"] for item in await list_items(tmp_path)] == ["Be a pirate."]
    remove_old_index(tmp_path)
    assert await store.resolve("ollama/pirate") == card
    assert read_version(store.locations, card) == version
    assert find_ollama_projector(store.model_path(card), "ollama/pirate").read_text() == "eyes"


@pytest.mark.parametrize(
    ("case", "system"), [("blob", "llamacpp"), ("inline", "llamacpp"), ("not pulled", "ggml"), ("no weights", "ggml")]
)
async def test_manifest_list_gives_its_best_gguf_child(tmp_path, case, system):
    own_format = create_model(tmp_path, "both", system="ggml", template=TRANSLATOR, source=None)
    converted = create_model(tmp_path, "both", make_gguf(), system="llamacpp", template=TRANSLATOR, source="both")
    child = {
        "blob": make_child(tmp_path, "llamacpp", converted),
        "inline": {"runner": "llamacpp", **converted},
        "not pulled": {"runner": "llamacpp", "digest": "sha256:" + "0" * 64},
        "no weights": make_child(tmp_path, "llamacpp", {"layers": converted["layers"][1:]}),
    }[case]
    remove_old_index(tmp_path)
    children = [make_child(tmp_path, "mlx", {"layers": []}), make_child(tmp_path, "ggml", own_format), child]
    link_manifest(tmp_path, "both", {"manifests": children})
    link_manifest(tmp_path, "only-mlx", {"manifests": children[:1]})
    link_manifest(tmp_path, "damaged", {"manifests": 7})
    shadow = tmp_path / ".ollama/models/manifests/registry.ollama.ai/library/llamacpp" / ("0a" * 32)
    write_file(shadow, json.dumps(converted).encode())
    [item] = await list_items(tmp_path)
    assert (item["model"], item["state"], item["system"]) == ("ollama/both", "complete", system)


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
