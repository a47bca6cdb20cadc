"""Helpers for real nodes that split a GGUF model through llama.cpp's RPC backend."""

from contextlib import contextmanager
from pathlib import Path

from tests.e2e.cluster import filter_by_argument, wait_until
from tests.e2e.namespaces import create_lan
from tests.engine.inference.llamacpp_env import require_lavapipe_env, require_rpc_env

LOAD_SECONDS = 1500


def share_secret(homes):
    """Give homes whose nodes are not running one new cluster secret."""
    homes[0].exo("cluster", "init").ok()
    homes[0].exo("node", "stop").ok()
    for home in homes[1:]:
        home.paths.secret.parent.mkdir(parents=True, exist_ok=True)
        home.paths.secret.touch(mode=0o600)
        home.paths.secret.write_bytes(homes[0].paths.secret.read_bytes())


def boot(machine, *options):
    """Start the node of a machine in `create_lan`, by default with its last options."""
    machine.node = machine.spawn("node", "start", *(("--name", machine.name, *options) if options else ()))
    wait_until(machine.show, f"the node on {machine.name}")


@contextmanager
def start_rpc_cluster(root, *options):
    """Yield three machines. The first ones get `options`, and the others hold no model."""
    environment = require_rpc_env()
    with create_lan(root, "desk", "lap", "box") as machines:
        share_secret(machines)
        for index, machine in enumerate(machines):
            own = options[index] if index < len(options) else ("--client",)
            machine.environment |= require_lavapipe_env() if "--device" in own else environment
            boot(machine, *own)
        wait_until(lambda: all(len(machine.nodes()) == 3 for machine in machines), "three nodes")
        yield machines


def place_on_llamacpp(machine, model, *options, context_tokens=512):
    """Place a model, and return its instance."""
    machine.exo(
        "place", model, "--engine", "llamacpp", "--context", context_tokens, *options, seconds=LOAD_SECONDS
    ).ok()
    return read_instance(machine)


def read_instance(home):
    """Return the only instance, as the state has it."""
    [instance] = home.call("state")["item"]["instances"].values()
    return instance


def list_failures(home):
    """Return the runner ID and message of each failure in the log."""
    statuses = ((event["runner_id"], event["runner_status"]) for event in home.events("RunnerStatusUpdated"))
    return [(runner_id, status["error_message"]) for runner_id, status in statuses if "error_message" in status]


def run_chat(home, interrupt=lambda: None, **request):
    """Return the result of a chat, and call `interrupt` after its first text."""
    with home.client() as client:
        events = client.stream("chat", **request)
        try:
            while not ((event := next(events))["type"] == "chunk" and event["text"]):
                pass
            interrupt()
            while True:
                next(events)
        except StopIteration as end:
            return end.value["item"]


def find_rpc_process(home):
    [server] = filter_by_argument(home.children(), "--port")
    return server


def read_socket_path(llama_server):
    arguments = llama_server.cmdline()
    return Path(arguments[arguments.index("--host") + 1])


def list_runner_family(home):
    """Return a node's runners and all their descendants."""
    return [each for runner in home.runner_processes() for each in (runner, *runner.children(recursive=True))]
