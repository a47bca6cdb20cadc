"""Listing, loading, unloading, downloading and deleting models over HTTP."""

import json

import pytest

from exo_cli.api import BadDataError, ConflictError, NotFoundError, UsageError
from exo_serve.apis.ollama_models import parse_keep_alive
from exo_serve.auth import AccessPolicy
from exo_serve.routes import ROUTES
from tests.serve.client import MESSAGES
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_chat, reply_with_events
from tests.support.tiers import sample_first

SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
INSTANCE = {
    "instance_id": "i-1", "model": SMOLLM2, "presets": ["smollm2"], "status": "ready", "context_tokens": 2048,
    "engine": "mlx", "strategy": "pipeline", "kv_bits": 8, "keep_alive_seconds": None,
}  # fmt: skip
INFO = {"storage_bytes": 9, "parameters": 9, "bits": 4, "family": "llama", "context_length": 8192}
STORED = [
    {"model": SMOLLM2, "state": "complete"},
    {"model": "mlx-community/Qwen3-0.6B-4bit", "state": "complete"},
    {"model": "org/partial", "state": "partial"},
    {"model": "converted", "state": "complete", "source": "cache"},
]
DOWNLOAD = {"type": "progress", "item": {}, "completed": 5, "total": 20, "unit": "bytes"}
READS = {"instances", "model_info", "models", "tasks"}


@pytest.fixture
def fake(node, context):
    context.auto_place = True
    return node(
        instances=reply_with({"items": [INSTANCE]}),
        models=reply_with({"items": STORED}),
        model_info=reply_with({"item": INFO | {"reserved_bytes": 30, "gpu_bytes": 20}}),
        tasks=reply_with({"items": []}),
        chat=reply_with_chat("x"),
        pull_model=reply_with_events(DOWNLOAD, outcome={"item": {}}),
        **dict.fromkeys(("keep", "delete", "remove_download", "add_preset", "remove_model"), reply_with({"item": {}})),
    )


def list_changes(fake):
    return [(frame["method"], frame["params"]) for frame in fake.requests if frame.get("method", "tasks") not in READS]


async def test_stored_models_are_listed_only_with_auto_place(fake, context, api):
    for context.auto_place, stored in ((True, ["qwen3-0.6b"]), (False, [])):
        assert [tag["name"] for tag in (await api.request("GET", "/api/tags")).body["models"]] == ["smollm2", *stored]
        models = (await api.request("GET", "/v1/models")).body["data"]
        assert [model["id"] for model in models] == [SMOLLM2, "smollm2", *stored]
        assert models[0]["context_length"] == models[0]["max_model_len"] == 2048
        assert (await api.request("POST", "/api/show", {"model": "qwen3:0.6b"})).status == (200 if stored else 404)
    [running] = (await api.request("GET", "/api/ps")).body["models"]
    assert (running["name"], running["size"], running["size_vram"]) == ("smollm2", 30, 20)


@pytest.mark.parametrize(
    ("auto_place", "model"), sample_first([(False, "smollm2"), (False, "other"), (True, "/etc"), (True, "./x")])
)
async def test_clients_change_nothing_without_auto_place_or_by_path(fake, context, api, auto_place, model):
    context.auto_place, options = auto_place, {"model": model, "options": {"num_ctx": 4096}}
    for keep_alive in (0, "5m"):
        await api.request("POST", "/api/generate", options | {"keep_alive": keep_alive})
        await api.request("POST", "/api/chat", options | {"keep_alive": keep_alive, "messages": MESSAGES})
    await api.request("POST", "/api/pull", {"model": model})
    assert (await api.request("DELETE", "/api/delete", {"model": model})).status == 400
    assert (await api.request("POST", "/api/create", {"model": "new", "from": model})).status == 400
    assert (await api.request("POST", "/api/copy", {"source": model, "destination": "new"})).status == 400
    changes = [(method, params.keys() & {"place", "placement"}) for method, params in list_changes(fake)]
    assert changes == [("chat", set())] * 2


@pytest.mark.parametrize(
    ("tasks", "expected"), [([], ("delete", None)), ([{"instance_id": "i-1"}], ("keep", 1))], ids=["idle", "busy"]
)
async def test_stop_spares_running_requests(fake, api, tasks, expected):
    fake.methods["tasks"] = reply_with({"items": tasks})
    response = await api.request("POST", "/api/generate", {"model": "smollm2", "keep_alive": "0s"})
    assert response.body["done_reason"] == "unload"
    assert [(method, params.get("keep_alive_seconds")) for method, params in list_changes(fake)] == [expected]


async def test_clients_cannot_unload_a_pinned_model(fake, api):
    fake.methods["instances"] = reply_with({"items": [INSTANCE | {"pin": True}]})
    assert (await api.request("POST", "/api/generate", {"model": "smollm2", "keep_alive": 0})).status == 409
    for keep_alive in (0, "5m"):
        await api.request("POST", "/api/generate", {"model": "smollm2", "keep_alive": keep_alive, "prompt": "hi"})
    assert [method for method, _ in list_changes(fake)] == ["chat"] * 2


async def test_resizing_and_stopping_pass_over_an_adopted_replica(fake, api):
    adopted = INSTANCE | {"instance_id": "i-2", "engine": "adopted:http://pc#m", "context_tokens": 4096}
    fake.methods["instances"] = reply_with({"items": [adopted, INSTANCE]})
    await api.request("POST", "/api/generate", {"model": "smollm2", "options": {"num_ctx": 8192}})
    await api.request("POST", "/api/generate", {"model": "smollm2", "keep_alive": 0})
    (_, chat), (_, delete) = list_changes(fake)
    assert (chat["placement"]["context_tokens"], delete["instance_id"]) == (8192, "i-1")


async def test_load_waits_for_the_model_and_sets_its_keep_alive(fake, api):
    assert (await api.request("POST", "/api/chat", {"model": "smollm2", "keep_alive": "1h"})).status == 200
    (_, keep), (_, chat) = list_changes(fake)
    assert keep["keep_alive_seconds"] == 3600
    assert (chat["place"], chat["count_only"], chat["placement"]["keep_alive_seconds"]) == (True, True, 3600)


async def test_larger_num_ctx_is_only_the_requests_minimum(fake, api):
    await api.request("POST", "/api/generate", {"model": "smollm2", "options": {"num_ctx": 10**6}})
    [(method, params)] = list_changes(fake)
    assert (method, params["placement"]) == ("chat", {"context_tokens": 8192, "context_is_minimum": True})


async def test_pull_streams_progress(fake, api):
    lines = [json.loads(line) for line in (await api.request("POST", "/api/pull", {"model": "a/b"})).data.splitlines()]
    assert [line.get("completed") for line in lines] == [None, 5, 20, None]
    assert lines[-1] == {"status": "success"}
    assert (await api.request("POST", "/api/pull", {"model": "a/b", "stream": False})).body == {"status": "success"}


@pytest.mark.parametrize(("name", "attempts"), [("qwen3:0.6b", 2), ("QWEN3-0.6B", 1)])
async def test_delete_accepts_an_ollama_tag_but_no_abbreviation(fake, api, name, attempts):
    fake.methods["remove_download"] = fail_with(NotFoundError("inexact", details={"full_name": "qwen3-0.6b"}))
    await api.request("DELETE", "/api/delete", {"model": name})
    assert [params["model"] for _, params in list_changes(fake)] == [name, "qwen3-0.6b"][:attempts]


async def test_create_converts_parameters_and_names_what_it_ignores(fake, api):
    parameters = {"num_ctx": 4096, "repeat_last_n": 0, "repeat_penalty": 1.2, "stop": ["a", "b"], "draft": "/etc"}
    body = {
        "model": "mine:latest",
        "from": "smollm2",
        "system": "Hi.",
        "template": "<|user|>{{ .Prompt }}",
        "parameters": parameters,
    }
    lines = (await api.request("POST", "/api/create", body)).data.splitlines()
    assert [json.loads(line)["status"].partition(",")[0] for line in lines] == [
        "warning: ignoring draft", "warning: ignoring TEMPLATE", "success",
    ]  # fmt: skip
    expected = {"name": "mine", "from": "smollm2", "replace": True, "system": "Hi.", "context_tokens": 4096}
    expected["template"] = body["template"]
    assert list_changes(fake) == [
        ("add_preset", expected | {"sampling": {"repetition_penalty": 1}, "stop": ["a", "b"]})
    ]


@pytest.mark.parametrize("fields", [{"parameters": {"top_p": 7}}, {"files": {"a": "b"}}, {"quantize": "q4_0"}])
async def test_invalid_create_changes_nothing(fake, api, fields):
    assert (await api.request("POST", "/api/create", {"model": "mine", "from": "smollm2", **fields})).status == 400
    assert list_changes(fake) == []


async def test_refused_template_is_the_clients_error(fake, api):
    fake.methods["add_preset"] = fail_with(BadDataError("TEMPLATE: unclosed {{", details={"field": "template"}))
    reply = await api.request("POST", "/api/create", {"model": "mine", "from": "smollm2", "template": "{{"})
    assert (reply.status, json.loads(reply.data)["error"]) == (400, "template: unclosed {{")


async def test_name_conflict_is_the_clients_error(fake, api):
    fake.methods["add_preset"] = fail_with(ConflictError("a model named mine exists"))
    assert (await api.request("POST", "/api/copy", {"source": "smollm2", "destination": "mine"})).status == 409


async def test_null_parameter_is_unset(fake, api):
    await api.request("POST", "/api/create", {"model": "mine", "from": "smollm2", "parameters": {"stop": None}})
    assert list_changes(fake) == [("add_preset", {"name": "mine", "from": "smollm2", "replace": True})]


@pytest.mark.parametrize(
    ("keys", "headers", "status"),
    [((), {"origin": "https://example.com"}, 403), ((), {"host": "example.com"}, 403), (("secret",), {}, 401)],
)
async def test_pages_and_clients_without_the_key_cannot_change_presets(fake, context, api, keys, headers, status):
    context.access_policy = AccessPolicy(keys)
    body = {"model": "mine", "from": "smollm2", "source": "smollm2", "destination": "mine"}
    for method, path in (("POST", "/api/create"), ("POST", "/api/copy"), ("DELETE", "/api/delete")):
        assert (await api.request(method, path, body, **headers)).status == status
    assert list_changes(fake) == []


GUEST_PATHS = {
    "/", "/health", "/openapi.json", "/tokenize", "/detokenize", "/apply-template", "/api/chat", "/api/generate",
    "/api/embed", "/api/embeddings", "/api/show", "/api/tags", "/api/version", "/v1/cancel/{id}", "/v1/completions",
    "/v1/chat/completions", "/v1/embeddings", "/v1/images/edits", "/v1/images/generations", "/v1/messages",
    "/v1/messages/count_tokens", "/v1/models", "/v1/models/{id}", "/v1/rerank", "/v1/responses", "/messages",
    "/messages/count_tokens",
}  # fmt: skip


@pytest.mark.long
async def test_guest_can_only_run_stored_models_on_any_route(fake, context, api):
    context.access_policy = AccessPolicy(("owner", "visitor", "guest: visitor"))
    for route in ROUTES:
        for fields in ({"messages": MESSAGES}, {"prompt": "hi"}, {"input": "hi"}):
            body = {"model": "smollm2", "keep_alive": 5, **fields}
            response = await api.request(route.method, route.path.format(id="m"), body, x_api_key="visitor")
            assert (response.status == 403) == (route.path not in GUEST_PATHS), route.path
    stop = {"model": "smollm2", "keep_alive": 0}
    assert (await api.request("POST", "/api/generate", stop, x_api_key="visitor")).status == 403
    assert (await api.request("POST", "/api/generate", stop | {"prompt": "hi"}, x_api_key="visitor")).status == 200
    changes = {
        (method, params.get("stored_only"), params.get("placement", {}).get("keep_alive_seconds"))
        for method, params in list_changes(fake)
    }
    assert changes == {(method, True, None) for method in ("chat", "embed", "image")}
    assert (await api.request("GET", "/state", x_api_key="guest: visitor")).status == 401


async def test_deletion_is_logged_with_its_author(fake, context, api, caplog):
    context.access_policy = AccessPolicy(("guest:visitor", "secret"))
    assert (await api.request("DELETE", "/api/delete", {"model": "a/b"}, x_api_key="secret")).status == 200
    assert caplog.messages == ["key 2 at 127.0.0.1 deleted 'a/b'"]


async def test_deleting_needed_files_succeeds_and_says_that_they_stay(fake, api, caplog):
    fake.methods["remove_download"] = reply_with({"item": {"deleted": [], "needed_by": ["mine"]}})
    response = await api.request("DELETE", "/api/delete", {"model": "a/b"})
    assert (response.status, response.body) == (200, {"needed_by": ["mine"]})
    assert "kept its files for 'mine'" in caplog.text


async def test_preset_is_backed_up_before_it_is_replaced_or_deleted(fake, context, api):
    preset, backups = {"model": "mine", "source": "preset", "from": SMOLLM2, "system": "Hi."}, []
    fake.methods["models"], context.back_up_preset = reply_with({"items": [preset]}), backups.append
    assert (await api.request("POST", "/api/show", {"model": "mine"})).body["modelfile"].endswith("SYSTEM Hi.\n")
    await api.request("POST", "/api/copy", {"source": "smollm2", "destination": "mine"})
    await api.request("DELETE", "/api/delete", {"model": "mine:latest"})
    assert [method for method, _ in list_changes(fake)] == ["add_preset", "remove_model"]
    assert [backup["system"] for backup in backups] == ["Hi.", "Hi."]


async def test_hint_keeps_a_name_from_being_an_option(fake, context, api):
    context.auto_place = False
    for method, path, command in (("POST", "/api/show", "place"), ("DELETE", "/api/delete", "models rm")):
        error = (await api.request(method, path, {"model": "-script.pyw"})).body["error"]
        assert error.endswith(f"try: exo {command} MODEL")


def test_keep_alive_takes_seconds_and_go_durations():
    values = {None: None, 0: 0, "0s": 0, 0.2: 1, "300": 300, "1h30m0s": 5400, "1.5m": 90, "500ms": 1, -1: -1, "-1m": -1}
    assert {value: parse_keep_alive(value) for value in values} == values
    with pytest.raises(UsageError, match="keep_alive"):
        parse_keep_alive("soon")
