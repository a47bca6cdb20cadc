"""The real RPC handlers on a simulated node, and the real code by which the server and `exo launch` call them.

One call runs at a time. Whenever its handler waits, it advances the world itself, so the seed still determines the run.
This is the only part of the laws in `laws.py` that knows how the product is wired.
"""

import tomllib
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import trio

from exo_cli.cmdutil.placement_file import parse_placement_file
from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.chunks import Finish, Usage
from exo_cli.engine.core.errors import BadStateError, UnavailableError
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.core.tasks import TaskStatus, TransferResult
from exo_cli.engine.rpc.methods import build_method_table
from exo_cli.engine.rpc.node_json import cluster_status_item
from exo_cli.engine.rpc.server import discard_event
from exo_cli.engine.system.node_options import NodeOptions
from exo_serve.apis.ollama import ChatRequest
from exo_serve.context import ServerContext
from exo_serve.http import Caller
from exo_serve.launch.placement import ModelRequest, find_instances, prepare_instance
from exo_serve.launch.settings import Agent
from exo_serve.placement import open_inference
from tests.sim.lasting_faults import list_conditions
from tests.support.builders import MIB, make_task
from tests.support.stand_in_node import CatalogStore

_POLL_SECONDS = 0.25
_CONFIG = {
    "model_type": "llama",
    "num_hidden_layers": 12,
    "hidden_size": 64,
    "num_attention_heads": 1,
    "vocab_size": 100,
    "max_position_embeddings": 4096,
}


class _Store(CatalogStore):
    async def resolve(self, name):
        return card_from_config(name, _CONFIG, 480 * MIB, commit="0" * 40)


class _NodeClock(trio.abc.Clock):
    def __init__(self, node):
        self._node = node

    def start_clock(self):
        pass

    def current_time(self):
        return self._node.now().seconds

    def deadline_to_sleep_time(self, deadline):
        return deadline - self.current_time()


class _DataPlane:
    """Runs tasks on the simulated runners, in place of `RequestManager`. Each word of a prompt is a token.

    Attributes:
        on_start: Called with the rank 0 node and the instance of each task.
        task_ids: The ID of each task that was started, by the handler's own ID, which is random.
    """

    def __init__(self, node):
        self._node, self._world, self._ids, self._tasks = node, node.world, count(), {}
        self.task_ids = {}
        self.remote, self.on_start = self, lambda _host, _instance: None

    async def open(self, _address, message):
        await self.admit(message.task_id, message.instance_id, message.params, message.client, message.migration)

    async def admit(self, task_id, instance_id, request, _client, migration, *_):
        if migration:
            migration = migration.model_copy(update={"task_id": self.task_ids.get(migration.task_id, "t-refused")})
        for host in self._world.nodes.values():
            instance = host.replica.state.instances.get(instance_id)
            is_rank_0 = host.is_alive and instance and instance.shards[0].node_id == host.name
            if is_rank_0 and is_serving(host.replica.state, instance):
                self._tasks[task_id] = host, instance, request, migration
                return
        self._world.run(self._world.now + _POLL_SECONDS)  # The handler retries at once, until the state knows better.
        raise BadStateError(f"instance {instance_id} is not ready", code="not_ready")

    async def read_frames(self, task_id, _address, **_):
        host, instance, request, migration = self._tasks.pop(task_id)
        usage = Usage(prompt_tokens=sum(len(message.content.split()) for message in request.messages))
        if request.count_only:
            outcome = TaskStatus.COMPLETE
        elif usage.prompt_tokens >= instance.context_tokens:
            outcome = "context_overflow"
        else:
            self.task_ids[task_id] = f"t{next(self._ids)}"
            outcome = await self._run_task(self.task_ids[task_id], host, instance, migration)
        ending = {"reason": "stop"} if outcome == TaskStatus.COMPLETE else {"reason": "error", "code": outcome}
        yield Finish(task_id=task_id, sequence=0, usage=usage, error=ending.get("code"), **ending)

    async def _run_task(self, task_id, host, instance, migration):
        self._world.log_trace("cli", f"{task_id} on {instance.instance_id} at {host.name}")
        host.open_chat(make_task(task_id, instance.instance_id, client="sim", migration=migration))
        self.on_start(host, instance)
        incarnation = host.incarnation
        while host.is_alive and host.incarnation == incarnation and task_id not in host.task_outcomes:
            self._world.run(self._world.now + _POLL_SECONDS)
            await trio.lowlevel.checkpoint()
        return host.task_outcomes.get(task_id, "node_lost")

    def abandon(self, task_id, _address):
        self._tasks.pop(task_id, None)


class _HandlerHost:
    """What the handlers require of a node (`RpcContext`)."""

    leftover_ids = frozenset()
    http_server = fatal_error = None
    log_dir, open_streams, dropped = Path("/nonexistent/exo-sim"), 0, ()

    def __init__(self, node):
        self._node, self._world, self._ids = node, node.world, count()
        self.node_id, self.name, self.address, self.now = node.name, node.name, node.address, node.now
        self.store, self.requests = _Store(), _DataPlane(node)
        self.options = NodeOptions(llama_server="none")
        self.secret, self.has_cluster_secret = Secret(bytes(32)), True
        self.temporary, self.log_write_error = None, ""
        self.replica, self.routing_table = node.replica, node.routing_table
        self.discovery = self.known_peers = self

    @property
    def state(self):
        return self.replica.state

    @property
    def missed_names(self):
        return {name: name for name in self._world.nodes if name not in self.state.nodes}

    lost_names = missed_names

    def isolation_problem(self):
        return None

    async def publish_servers(self):
        pass

    def engine_name(self, requested):
        return requested or "auto"

    def start_speed_probe(self):
        return False

    def list_conditions(self):
        return list_conditions(self._node)

    async def lost_peers(self):
        return self.missed_names

    async def request_peer(self, address, *_):
        raise UnavailableError(f"the simulated node at {address} has no handlers")

    async def copy_prefix(self, *_):
        return TransferResult(error_message="simulated runners have no cache")

    async def wait_changed(self, _seconds):
        self._world.run(self._world.now + _POLL_SECONDS)
        await trio.lowlevel.checkpoint()

    async def submit(self, submission):
        results = []
        self._world.log_trace("cli", submission.command)
        self._node.submit(submission.model_copy(update={"command_id": f"x{next(self._ids)}"}), results.append)
        while not results:
            await self.wait_changed(_POLL_SECONDS)
        return results[0]


class Gateway:
    """The clients of one node, which must stay up. A method that makes a request raises the request's ExoError."""

    def __init__(self, node):
        self.node = node
        host = self._host = _HandlerHost(node)
        idle_nursery = SimpleNamespace(start_soon=lambda *_: None)  # No law depends on a handler's background work.
        self.data_plane, self._methods = host.requests, build_method_table(host, idle_nursery)

    async def _dispatch(self, request):
        return await self._methods[request.method.name](dict(request.params), discard_event)

    def _run(self, function, *arguments):
        return trio.run(function, *arguments, clock=_NodeClock(self.node))

    def call(self, request):
        return self._run(self._dispatch, request)

    def apply(self, text):
        """Run `exo apply` until the file is committed."""
        self.call(rpc.apply(models=parse_placement_file(tomllib.loads(text)).models))

    def export(self):
        return self.call(rpc.placement_file())["text"]

    def status(self):
        """Return the summary of `exo status`, without its check of the models' files."""

        async def summarize():
            return cluster_status_item(self._host)

        return self._run(summarize)

    def list_instances(self):
        return self.call(rpc.instances())["items"]

    def chat(self, model):
        self.call(rpc.chat(model=model, messages=[{"role": "user", "content": "Hi"}], place=True))

    def chat_with_num_ctx(self, model, n_tokens):
        self._run(self._post_ollama_chat, model, "Hi", {"num_ctx": n_tokens})

    def chat_with_long_prompt(self, model, n_tokens):
        self._run(self._post_ollama_chat, model, "a " * n_tokens, {})

    async def _post_ollama_chat(self, model, prompt, options):
        body = ChatRequest(model=model, messages=[{"role": "user", "content": prompt}], options=options)
        context = ServerContext(SimpleNamespace(call=self._dispatch), auto_place=True)
        exchange = SimpleNamespace(caller=Caller(), request=SimpleNamespace(client=None, headers={}))
        async with open_inference(context, exchange, "", body) as generation:
            [params] = generation.request.choices
            await self._dispatch(rpc.Request(generation.request.method, params))

    def launch(self, model, n_tokens):
        """Run `exo launch -m MODEL --context N` with an agent that chats once."""
        host = SimpleNamespace(
            is_interactive=False,
            ensure=lambda _client, params: self._ensure(params),
            offer_overcommit=lambda _error: False,
        )
        request = ModelRequest(Agent("agent", None, "", min_context_tokens=1), model, context_tokens=n_tokens)
        _, instances = find_instances(self, request)
        instance = prepare_instance(host, self, request, instances)
        placement = {"context_tokens": instance["context_tokens"]}
        self.call(rpc.chat(model=model, messages=[{"role": "user", "content": "Hi"}], place=True, placement=placement))

    def _ensure(self, params):
        return self.call(rpc.ensure(**{key: value for key, value in params.items() if value is not None}))["item"]
