"""`exo doctor --report` on real nodes, some of which are down."""

import json
import re
from itertools import repeat
from random import Random

import pytest

from exo_cli.api import ExoError
from exo_cli.engine.core.runners import OutputSection
from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import create_isolated_machine, create_lan, enter_namespace, run_ip
from tests.support.fake_chat_server import serve_chat
from tests.support.fake_hub import SKIP_MODEL_CHECK, FakeHub, serve_hub
from tests.support.private_values import PrivateValues
from tests.support.tiers import sample

pytestmark = pytest.mark.long
ERROR = "the attention kernel is cold"


def make_report(home, file):
    result = home.exo("doctor", "--report", file).ok()
    assert [
        word for word in ("attic", "cellar", "zebra", "127.0.0.1", str(home.path)) if word in file.read_text()
    ] == []
    return json.loads(file.read_text()), result.err


def test_report_without_a_local_node_has_what_happened_since(new_home, script, tmp_path):
    local, other = new_home(), new_home()
    other.start(name="cellar")
    local.start(peer=other, name="attic")
    local.stop()
    engine = script(f"on load print {ERROR} on cellar", f"print {OutputSection.STARTUP}", "print zebra", "abort")
    other.place("org/tuned", engine)
    other.spawn("chat", "--model", "org/tuned", "zebra")
    wait_until(lambda: "SIGABRT" in str(other.events("RunnerStatusUpdated")), "a crash that prints the prompt")
    assert "zebra" not in str(other.records())
    [runner_id] = set(re.findall(r"see exo runners logs ([\w-]+)", str(other.records())))
    assert "zebra" in other.exo("runners", "logs", runner_id).ok().out
    assert {file.parent for file in other.find_files_containing(b"zebra")} == {other.paths.runner_logs}

    file = tmp_path / "report.json"
    report, warnings = make_report(local, file)
    assert "cannot reach this command's node" in warnings
    [node] = [node for node in report["nodes"] if node["is_reached"]]
    assert f"cellar is called {node['name']}" in warnings
    assert f"{ERROR} on {node['name']}" in str(node["runner_logs"])
    assert node["facts"]["version"] == report["version"]
    assert any(part.startswith("exo-cli=") for part in node["installed"])
    assert "SIGABRT" in local.exo("replay", file).ok().out
    assert "SIGABRT" in local.exo("replay", "-", stdin=json.dumps(report)).ok().out
    local.exo("replay", file, "--at", "-2").ok()
    local.exo("replay", file, "--follow").failed(2)
    local.exo("replay", "-", stdin=file.read_text()[:200]).failed(12, "damaged bug report")

    other.kill()
    report, warnings = make_report(local, tmp_path / "alone.json")
    assert "cannot reach cellar" in warnings
    assert not any(node["is_reached"] for node in report["nodes"])
    assert f"cannot reach {node['name']}" in str(report["missing"])

    segment = max(other.paths.log.glob("*.log"))
    segment.write_bytes(segment.read_bytes().replace(b"RunnerLoading", b"RunnerLoadinG", 1))
    report, warnings = make_report(other, tmp_path / "damaged.json")
    assert "cannot read all of the event log" in warnings
    assert f"cellar is called {node['name']}" in warnings, "aliases are the same on every machine"
    assert ERROR in str(report["runner_logs"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(range(2), 0, rest=pytest.mark.explore))
def test_values_planted_in_options_and_errors_stay_out(seed, homes_root, cache, tmp_path):
    """The node is alone in a network namespace, and dials only loopback."""
    values = PrivateValues(Random(seed))
    folder = tmp_path / f"{values.word()}'s {values.word()}"
    folder.mkdir()
    name, token, key, prompt, answer, model = (values.word() for _ in range(6))
    (folder / "keys").write_text(key)
    (folder / "keys").chmod(0o600)
    known = f"{name} {token} {folder} {model}"
    scripts = {
        "load": [*(f"on load print {values.message()}" for _ in range(100)), f"on load raise {ERROR} {known}"],
        "exit": [f"on load print driver stuck: {values.message()} {known}", "on load exit 3"],
        "request": [
            *("request 1:", f"raise CUDA error: warp drive offline near {values.ipv6()} {prompt}"),
            *("request 2:", f"token {answer}", "sleep 0.1", f"raise choked on {answer}"),
            *("request 3:", f"print {values.message()} {prompt} DeviceLost", "abort"),
        ],
    }
    with create_lan(homes_root / f"planted{seed}", "a", cache=cache, forks=True) as [home]:
        address, interface, link = values.ipv6(), values.word(), values.word()
        run_ip("-n", home.namespace, "address", "add", address, "dev", "lo")
        run_ip("-n", home.namespace, "link", "add", interface, "type", "veth", "peer", "name", link)
        for number, device in enumerate((interface, link), 1):
            run_ip("-n", home.namespace, "address", "add", f"10.78.{number}.1/24", "dev", device)
            run_ip("-n", home.namespace, "link", "set", device, "up")
        program = folder / f"{values.word()} {values.word()}"
        program.write_text('#!/bin/sh\necho "version: 9999 (abcdef0)"\necho "Available devices:"\n')
        program.chmod(0o700)
        endpoint = f"http://{values.word()}:{values.word()}@[::1]/{values.word()}"
        home.environment |= {"HF_TOKEN": token, "USER": values.word(), "HF_ENDPOINT": endpoint}
        home.exo("cluster", "init").ok()
        home.exo("node", "stop").ok()
        options = ["--name", name, "--listen", f"[{address}]:25020", "--advertise", f"[{address}]:25020"]
        options += ["--record", folder / values.word(), "--llama-server", program]
        options += ["--serve", "[::1]:25050", "--api-key-file", folder / "keys"]
        home.exo("node", "start", "--detach", *options).ok()
        wait_until(lambda: home.show()["master"], "a master")
        for route, lines in scripts.items():
            (folder / route).write_text("\n".join(lines))
            placed = home.call("place", model=f"{route}/{model}", engine=f"scripted:{folder / route}")["item"]
            if route == "request":
                home.wait_for(placed["instance_id"], "ready")
                for _ in range(2):
                    with pytest.raises(ExoError):
                        home.call("chat", model=placed["model"], messages=[{"role": "user", "content": prompt}])
                home.spawn("chat", "--model", placed["model"], prompt)
            wait_until(lambda: any(runner["error"] for runner in home.runners()), "a failure")
            home.clear()
        program.write_text(f'#!/bin/sh\necho "$0 has broken links near {values.host()}" >&2\nexit 1\n')
        report, _ = make_report(home, tmp_path / "report.json")
        home.exo("node", "stop").ok()
        home.spawn(
            "node",
            "start",
            "--reset",
            "--name",
            name,
            "--peer",
            "[::1]:7101",
            "--interface",
            interface,
            "--prefer-link",
            link,
        )
        wait_until(lambda: (home.show() or {}).get("peer_errors"), "an unreachable peer")
        later, _ = make_report(home, tmp_path / "later.json")
    text = json.dumps([report, later], ensure_ascii=False)
    assert values.find_leaks(text) == []
    causes = (ERROR, "driver stuck", "RuntimeError ... CUDA error", "DeviceLost", "has broken links")
    assert [cause for cause in causes if cause not in text] == []
    assert report["nodes"][0]["name"] == later["nodes"][0]["name"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(range(2), 0, rest=pytest.mark.explore))
def test_values_planted_by_a_hub_and_an_adopted_server_stay_out(seed, homes_root, tmp_path):
    """Both servers listen on the loopback of the node's namespace. Generated addresses are only error text."""
    values = PrivateValues(Random(seed))
    token, key, prompt, model, alias, file = (values.word() for _ in range(6))
    with (
        create_isolated_machine(homes_root / f"servers{seed}", forks=True) as home,
        enter_namespace(home.namespace),
        serve_chat() as server,
        serve_hub(FakeHub()) as hub,
    ):
        home.environment |= SKIP_MODEL_CHECK | {"HF_TOKEN": token, "HF_ENDPOINT": hub.url}
        home.start()
        hub.error_statuses = [403] * 100
        hub.headers = {"X-Error-Message": f"{values.message()} {token}"}
        home.exo("place", "org/tiny").failed(7)
        home.clear()
        hub.files[f"model-{file}.safetensors"] = hub.files.pop("model.safetensors")
        hub.routes[f"/org/tiny/resolve/{'d' * 40}/model-{file}.safetensors"] = lambda _: b"short"
        hub.commit = "d" * 40
        home.exo("models", "rm", "org/tiny")
        home.exo("place", "org/tiny").failed(7)
        home.clear()
        assert home.exo("models", "pull", f"{values.word()}/{values.word()}").code

        server.routes["/v1/models"]["data"][0]["id"] = model
        home.exo("adopt", server.url, "--as", alias, "--api-key-file", "-", stdin=key).ok()
        for status in (400, 500):
            server.statuses, server.error = iter([status]), f"gears jammed in {model} near {values.host()} {prompt}"
            assert prompt in home.exo("chat", "--model", alias, prompt).err
        server.statuses, server.error = repeat(500), f"{ERROR} {model} {key} {values.message()}"
        home.spawn("chat", "--model", alias, prompt)
        wait_until(lambda: "HTTP 500" in str(home.records()), "a failed health check")
        home.clear()
        report, _ = make_report(home, tmp_path / "report.json")
        assert home.find_files_containing(prompt.encode()) == []
    text = json.dumps(report, ensure_ascii=False)
    assert values.find_leaks(text) == []
    assert [
        cause for cause in ("failed (bad_request)", "HTTP 500", "is denied", "does not match") if cause not in text
    ] == []


def test_report_of_a_machine_that_never_ran_a_node(new_home, tmp_path):
    home, file = new_home(), tmp_path / "report.json"
    report, _ = make_report(home, file)
    assert (report["state"], report["nodes"], report["events"]) == (None, [], [])
    assert "memory" in {finding["check"] for finding in report["findings"]}
    home.exo("replay", file).failed(12, "no event log")
