"""`exo adopt` with a real node and a fake server."""

from itertools import repeat

import pytest

from exo_cli.engine.core.errors import ExitCode
from tests.e2e.cluster import wait_until
from tests.support.fake_chat_server import serve_chat
from tests.support.fake_servers import FAKES, serve_fake
from tests.support.server_contract import REQUESTS, chat, check_contract, check_round_trip, read_differences

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def home(new_home):
    home = new_home()
    home.start("--keep-alive", "1h")
    return home


@pytest.fixture
def server(home):
    with serve_chat() as server:
        yield server
        home.clear()


def test_adopted_model_has_its_own_name_no_memory_and_a_private_key(home, server, tmp_path):
    command = ("adopt", f"{server.url}/v1/", "--api-key-file", "-", "-o", "json")
    item = home.exo(*command, stdin="sesame\n").failed(0, "adopted as 127.0.0.1/m\n").item
    assert (item["model"], item["context_tokens"], item["keep_alive_seconds"]) == ("127.0.0.1/m", 4096, None)
    assert item["tokens_per_second"] is None
    assert home.exo("chat", "-m", item["model"], "Hi").ok().out == "from afar\n"
    assert home.call("model_info", model=item["model"])["item"]["reserved_bytes"] == 0
    assert "pull" not in home.exo("show", item["model"]).failed(3, "adopted server", "exo ps").err
    assert item["model"] not in str(home.events("NodeDownloadProgress"))
    [file] = home.find_files_containing(b"sesame")
    assert (file.parent.name, file.stat().st_mode & 0o777) == ("servers", 0o600)
    home.exo("place", "m", "--engine", item["engine"], "--kv-bits", 8).failed(9, "--kv-bits")

    assert home.exo(*command, stdin="sesame").ok().item["instance_id"] == item["instance_id"]
    replacement = home.exo(*command, stdin="changed").ok().item
    assert [each["instance_id"] for each in home.call("instances")["items"]] == [replacement["instance_id"]]
    assert replacement["instance_id"] != item["instance_id"]
    with serve_chat() as namesake:
        home.exo("adopt", namesake.url).failed(11, "already placed", "--as")


def test_native_replica_takes_over_in_an_outage(home, server, script):
    home.place("shared", script("echo"))
    instance_id = home.exo("adopt", server.url, "--as", "shared").ok().out.strip()
    assert home.exo("chat", "-m", "shared", "one").ok().out == "from afar\n"
    server.statuses = repeat(500)
    assert home.exo("chat", "-m", "shared", "two").ok().out == "two\n"
    assert wait_until(lambda: home.events("RecoveryDecided"), "a decision")[0]["cause"] == "server"
    server.statuses = iter(())
    wait_until(lambda: all(each["status"] == "ready" for each in home.call("instances")["items"]), "the recovery")
    assert home.exo("chat", "-m", instance_id, "three").ok().out == "from afar\n"


def test_request_does_not_wait_out_the_restarts_of_a_server_that_is_down(home, server):
    instance_id = home.exo("adopt", server.url).ok().out.strip()
    server.statuses, server.routes = repeat(500), {}
    result = home.exo("chat", "-m", instance_id, "Hi").failed(ExitCode.BAD_STATE, "is unavailable", "start the server")
    assert "times in a row" not in result.err
    assert {event["action"] for event in home.events("RecoveryDecided")} == {"restart"}


def test_unloaded_replica_returns_in_an_outage_and_outlives_the_adopted_one(home, server, script):
    home.place("both", script("echo"))
    [native] = home.call("instances")["items"]
    adopted_id = home.exo("adopt", server.url, "--as", "both").ok().out.strip()
    home.call("delete", instance_id=native["instance_id"], unload=True)
    assert [item["model"] for item in home.call("instances")["unloaded"]] == ["both"]
    server.statuses = repeat(500)
    request = {"model": "both", "messages": [{"role": "user", "content": "hi"}], "place": True, "timeout_seconds": 30}
    restored_id = home.call("chat", **request)["item"]["instance_id"]
    assert restored_id != adopted_id
    home.call("delete", instance_id=restored_id, unload=True)
    home.call("delete", instance_id=adopted_id)
    [group] = home.call("state")["item"]["declarations"]["both"]["groups"]
    assert group["spec"]["engine"] == native["engine"]


def test_tagged_name_works_and_a_redacted_outage_names_no_server(home, server):
    url = server.url.replace("127.0.0.1", "localhost")
    assert "ignoring --context" in home.exo("adopt", url, "--as", "pc/qwen3:30b", "--context", 1024).ok().err
    assert home.exo("chat", "-m", "pc/qwen3:30b", "Hi").ok().out == "from afar\n"
    server.statuses = iter([500, 500])
    assert home.exo("chat", "-m", "pc/qwen3:30b", "Hi").ok().out == "from afar\n"
    home.exo("delete", "pc/qwen3:30b").ok()
    assert url in str(home.events("RunnerStatusUpdated"))
    export = home.exo("replay", "--export", "-", "--redact").ok().out
    assert url not in export
    assert "the adopted server is unavailable" in export


@pytest.mark.parametrize("program", FAKES)
@pytest.mark.sweep(3)
def test_contract(home, program):
    with serve_fake(program) as server:
        model = home.exo("adopt", server.url, "m").ok().out.strip()
        check_contract(home, model, read_differences(program))
        check_round_trip(home, model)
        home.clear()


def test_forced_call_avoids_a_server_that_parses_no_calls(home):
    with serve_fake("vllm", parses_tools=False) as plain, serve_fake("vllm") as capable:
        assert "--enable-auto-tool-choice" in home.exo("adopt", plain.url, "--as", "pair").ok().err
        capable_id = home.exo("adopt", capable.url, "--as", "pair").ok().out.strip()
        assert chat(home, "pair", REQUESTS["A forced tool call"]).item["instance_id"] == capable_id
        wait_until(lambda: home.events("TaskCreated")[-1]["task"]["routing"].get("n_excluded") == 1, "the exclusion")
        home.clear()


def test_all_chat_models_of_a_pasted_url_and_a_changed_tag(home):
    with serve_fake("ollama", parses_tools=False) as server:
        server.routes["/v1/models"]["data"].insert(0, {"id": "broken"})
        result = home.exo("adopt", f"{server.url}/api/chat", "--all", "-o", "json")
        assert result.code == ExitCode.UNAVAILABLE
        for text in ("skipping 'broken'", "'embedder' is not a chat model", "Open WebUI", "generic format"):
            assert text in result.err
        [model] = (item["model"] for item in result.items)
        check_round_trip(home, model)
        server.fake.can_think, server.fake.digest = True, "b2"
        wait_until(lambda: "thinking" in home.call("model_info", model=model)["item"]["capabilities"], "the next poll")
        home.clear()


@pytest.mark.parametrize(("program", "n_tokens"), [("lm-studio", 2048), ("llama-swap", 512)])
def test_cluster_follows_a_changed_server(home, program, n_tokens):
    with serve_fake(program) as server:
        instance_id = home.exo("adopt", server.url).ok().out.strip()
        vars(server.fake).update(context=n_tokens, n_slots=2, template="</think>")

        def is_advertised():
            home.call("chat", model=instance_id, messages=[{"role": "user", "content": "Hi"}])
            return home.call("instances")["items"][0]["context_tokens"] == n_tokens

        wait_until(is_advertised, "the new context")
        info = home.call("model_info", model=instance_id)["item"]
        assert (info["context_length"], "thinking" in info["capabilities"]) == (n_tokens, program == "llama-swap")
        assert home.call("state")["item"]["instances"][instance_id]["model_card"]["server"]["n_slots"] == 2
        assert instance_id not in str(home.events("RecoveryDecided"))
        home.clear()


def test_bad_input(home, server):
    home.exo("place", "m", "--engine", f"adopted:{server.url}#never").failed(3, "has not adopted")
    assert "hunter2" not in home.exo("adopt", server.url.replace("//", "//me:hunter2@")).failed(2, "password").err
    assert not server.keys
    home.exo("adopt", server.url, "other").failed(3, "has 'm'")
    home.exo("adopt", server.url, "--context", "8k").failed(2, "--context 4096")
    home.exo("adopt", server.url, "m", "--all").failed(2, "--all")
    for mistake in (f"{server.url}/docs", server.url.replace("http", "https")):
        home.exo("adopt", mistake).failed(ExitCode.UNAVAILABLE, f"exo adopt {server.url}\n")
    server.statuses = iter([401])
    home.exo("adopt", server.url).failed(4, "--api-key-file")
    server.routes["/v1/models"] = {"data": [{"id": "m"}]}
    home.exo("adopt", server.url).failed(2, "does not report its context")
    server.routes["/v1/models"] = {"data": [{"id": "m", "owned_by": "exo"}]}
    home.exo("adopt", server.url).failed(ExitCode.UNAVAILABLE, "it is an exo server", "exo cluster init")
    assert not home.call("instances")["items"]
