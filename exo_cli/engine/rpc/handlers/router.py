"""Request routing: find, await or place an instance of a model, and balance load across its replicas."""

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import blake2b
from typing import cast

from exo_cli.engine.core.errors import BadStateError, ExoError, InfeasibleError, NotFoundError, UsageError
from exo_cli.engine.core.placement.eligibility import staying
from exo_cli.engine.core.placement.engines import makes_images
from exo_cli.engine.core.protocol.views import Item, instance_item, instance_status
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import GENERATIONS, OPEN, ChatParams, GenerationParams, ImageParams
from exo_cli.engine.dataplane.requests import is_ready
from exo_cli.engine.rpc.context import CommandSubmitter
from exo_cli.engine.rpc.handlers.instances import Wishes
from exo_cli.engine.rpc.handlers.presets import answers_for
from exo_cli.engine.rpc.peers import address_of
from exo_cli.engine.rpc.server import Tell, tell_nobody
from exo_cli.engine.rpc.views import no_master
from exo_cli.engine.store.presets import Preset

KEPT_CONVERSATIONS = 4096
CLEARLY_BUSIER = 2
"""Beyond this many extra requests, repeating the prefill elsewhere is faster than waiting for the cached prefix."""


class Replicas:
    """Least-loaded instance selection with prefix cache affinity.

    Affinity is a bounded LRU map of conversation digests; no text is kept. Requests started here are tracked locally
    because they reach the replicated state with a delay.
    """

    def __init__(self) -> None:
        self._went = OrderedDict[bytes, str]()
        self._begun = dict[str, str]()

    def choose(self, ready: Sequence[Instance], wanted: GenerationParams, state: State) -> Instance:
        """Select the instance that served the longest prefix, unless it is much busier than the least loaded one."""
        load = self._work(ready, state)
        selected = min(ready, key=lambda instance: load[instance.instance_id])
        digests = _digests(wanted)
        affinity_id = next((self._went[digest] for digest in reversed(digests) if self._went.get(digest) in load), None)
        if affinity_id is not None and load[affinity_id] <= load[selected.instance_id] + CLEARLY_BUSIER:
            selected = next(instance for instance in ready if instance.instance_id == affinity_id)
        if digests:
            self._keep(digests[-1], selected.instance_id)
        return selected

    @contextmanager
    def working(self, task_id: str, instance_id: str) -> Iterator[None]:
        """Count a request toward an instance's load for the duration of the block."""
        self._begun[task_id] = instance_id
        try:
            yield
        finally:
            del self._begun[task_id]

    def _work(self, ready: Sequence[Instance], state: State) -> dict[str, int]:
        """Count the running requests of each instance, including those routed by other nodes."""
        instance_by_task = {
            task_id: task.instance_id
            for task_id, task in state.tasks.items()
            if task.task_status in OPEN and type(task) in GENERATIONS
        }
        instances = [*(instance_by_task | self._begun).values()]
        return {instance.instance_id: instances.count(instance.instance_id) for instance in ready}

    def _keep(self, digest: bytes, instance_id: str) -> None:
        self._went[digest] = instance_id
        self._went.move_to_end(digest)
        if len(self._went) > KEPT_CONVERSATIONS:
            self._went.popitem(last=False)


def _digests(wanted: GenerationParams) -> list[bytes]:
    """Hash each message prefix of a conversation, shortest first."""
    if not isinstance(wanted, ChatParams):
        return []
    hasher = blake2b(repr(wanted.offered).encode("utf-8", "replace"), digest_size=16)
    digests = list[bytes]()
    for message in wanted.messages:
        hasher.update(message.model_dump_json().encode() + b"\n")
        digests.append(hasher.digest())
    return digests


@dataclass(frozen=True, slots=True)
class Rank0:
    """A request's destination: the instance and the address of its rank 0 node (None if local)."""

    instance: Instance
    address: str | None


class Finding:
    """Finds the instance that will serve a generation request."""

    def __init__(self, node: CommandSubmitter) -> None:
        self._node, self._wishes = node, Wishes(node)
        self.replicas = Replicas()

    async def rank_0(
        self,
        model: str | None,
        wanted: GenerationParams,
        tell: Tell,
        preset: Preset | None = None,
        *,
        context_tokens: int | None = None,
        places_for: str | None = None,
    ) -> Rank0:
        """Route a request to a ready instance, emitting `waiting` events while one is starting.

        `context_tokens` is the minimum context size and overrides the preset's. If `auto_place_client` is set, a
        missing model is placed on that client's behalf. The caller sets the deadline.

        Raises:
            ExoError: no instance can become ready.
        """
        last_message, awaited_id = "", ""
        requirements = (preset.model, context_tokens or preset.context_tokens) if preset else (model, context_tokens)
        while True:
            state = self._node.state
            capable = [
                instance
                for instance in state.instances.values()
                if isinstance(wanted, ChatParams) or makes_images(instance)
            ]
            instances = [instance for instance in capable if answers_for(instance, *requirements)]
            ready = [instance for instance in instances if is_ready(state, instance)]
            if model is None:
                _check_one(ready or instances)
            if ready:
                return self._address(self.replicas.choose(staying(state, ready), wanted, state))
            starting = [instance for instance in instances if instance_status(state, instance)[0] != "failed"]
            if not instances and awaited_id and not state.ended_unasked(awaited_id):
                raise was_deleted(awaited_id)  # do not undo a user's deletion by placing it again
            if starting:
                awaited_id = starting[0].instance_id
                text = f"waiting for {awaited_id}: {instance_status(state, starting[0])[1]}"
            else:
                placement = await self._placed(self._nothing_ready(model, instances, wanted), model, places_for)
                if isinstance(placement, dict):
                    awaited_id = str(placement["instance_id"])
                    requirements = requirements if preset else (str(placement["model"]), None)
                    continue
                text = placement
            if text != last_message:
                last_message = text
                await tell({"type": "waiting", "text": text})
            await self._node.wait_changed(1.0)

    def more_room(self, than: Instance) -> int | None:
        """Return the next larger context size among ready instances of the same model, or None."""
        state = self._node.state
        replicas = [
            instance
            for instance in state.instances.values()
            if instance.model_card.model_id == than.model_card.model_id
        ]
        context_sizes = [instance.context_tokens for instance in replicas if is_ready(state, instance)]
        return min((size for size in context_sizes if size > than.context_tokens), default=None)

    async def _placed(self, refused: ExoError, model: str | None, client: str | None) -> Item | str:
        """Place a missing model, evicting idle instances if needed; return the instance or the reason to wait.

        Raises `routing_error` if automatic placement is off or would not help.
        """
        if refused.code != "no_instance" or model is None or client is None:
            raise refused
        params = {"model": model, "evict": True, "again": True, "client": client}
        try:
            return cast("Item", (await self._wishes.place(params, tell_nobody))["item"])
        except InfeasibleError as error:
            in_use = error.details.get("in_use")
            if not isinstance(in_use, list):
                raise
            names = ", ".join(map(str, cast("list[object]", in_use)))
            return f"{model} is queued: waiting for {names} to become idle"

    def _nothing_ready(self, model: str | None, instances: list[Instance], wanted: GenerationParams) -> ExoError:
        name = model or "smollm2"
        if not instances:
            if (error := no_master(self._node)) is not None:
                return error
            if isinstance(wanted, ImageParams):
                return self._no_images(model)
            message = f"no instance of {model!a}" if model else "no model is placed"
            return NotFoundError(message, f"exo place {name}", code="no_instance")
        item = instance_item(self._node.state, instances[0])
        return BadStateError(
            f"no ready instance of {item['model']}: {item['instance_id']} {item['progress']}",
            f"exo runners restart {item['instance_id']}",
            code="not_ready",
        )

    def _no_images(self, model: str | None) -> NotFoundError:
        if any(map(makes_images, self._node.state.instances.values())):
            return NotFoundError(
                f"no instance of {model!a} supports image generation", "exo runners -o wide", code="no_instance"
            )
        return NotFoundError("no image engine on this cluster", "exo runners -o wide", code="no_image_engine")

    def _address(self, instance: Instance) -> Rank0:
        node_id = instance.shards[0].node_id
        return Rank0(instance, None if node_id == self._node.node_id else address_of(self._node, node_id))


def was_deleted(instance_id: str) -> BadStateError:
    """Build the error for an instance that was deleted while a client waited for it."""
    return BadStateError(f"instance {instance_id} was deleted", "exo runners", code="instance_deleted")


def _check_one(instances: list[Instance]) -> None:
    """Raise UsageError if the instances run several models, so that there is no default model."""
    models = sorted({instance.model_card.model_id for instance in instances})
    if len(models) > 1:
        raise UsageError(
            f"multiple models are placed: {', '.join(models)}",
            f"exo chat --model {models[0]}",
            code="several_models",
            details={"models": models},
        )
