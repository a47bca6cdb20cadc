"""Finding who answers a request: a ready instance of the model, one that is coming up, or one that is placed for it.

It waits for as long as it is let, and says for what. What somebody deleted while it was waited for is not placed again.

Several instances of one model: which of them answers a request.

It keeps where conversations went, as digests of their turns and never the words, and which requests began here: the
state hears of those a moment later. Law: what is kept does not grow without end.
"""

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
"""To read a prompt again takes less than to wait behind so many requests more than another instance has."""


class Replicas:
    """See the module."""

    def __init__(self) -> None:
        """Nothing was asked yet."""
        self._went = OrderedDict[bytes, str]()
        self._begun = dict[str, str]()

    def choose(self, ready: Sequence[Instance], wanted: GenerationParams, state: State) -> Instance:
        """The instance that has read most of a conversation, unless it is clearly busier than the least busy one."""
        work = self._work(ready, state)
        chosen = min(ready, key=lambda each: work[each.instance_id])
        digests = _digests(wanted)
        known = next((self._went[each] for each in reversed(digests) if self._went.get(each) in work), None)
        if known is not None and work[known] <= work[chosen.instance_id] + CLEARLY_BUSIER:
            chosen = next(each for each in ready if each.instance_id == known)
        if digests:
            self._keep(digests[-1], chosen.instance_id)
        return chosen

    @contextmanager
    def working(self, task_id: str, instance_id: str) -> Iterator[None]:
        """A request is with an instance for as long as the block lasts."""
        self._begun[task_id] = instance_id
        try:
            yield
        finally:
            del self._begun[task_id]

    def _work(self, ready: Sequence[Instance], state: State) -> dict[str, int]:
        """How many requests each has, whoever they came through."""
        at = {
            task_id: task.instance_id
            for task_id, task in state.tasks.items()
            if task.task_status in OPEN and type(task) in GENERATIONS
        }
        instances = [*(at | self._begun).values()]
        return {each.instance_id: instances.count(each.instance_id) for each in ready}

    def _keep(self, digest: bytes, instance_id: str) -> None:
        self._went[digest] = instance_id
        self._went.move_to_end(digest)
        if len(self._went) > KEPT_CONVERSATIONS:
            self._went.popitem(last=False)


def _digests(wanted: GenerationParams) -> list[bytes]:
    """One for each beginning of a conversation, the shortest first. The next turn begins with all of this one."""
    if not isinstance(wanted, ChatParams):
        return []
    whole = blake2b(repr(wanted.offered).encode("utf-8", "replace"), digest_size=16)
    digests = list[bytes]()
    for message in wanted.messages:
        whole.update(message.model_dump_json().encode() + b"\n")
        digests.append(whole.digest())
    return digests


@dataclass(frozen=True, slots=True)
class Rank0:
    """Where a chat is admitted: the instance, and the address of rank 0's node (None: this one)."""

    instance: Instance
    address: str | None


class Finding:
    """See the module."""

    def __init__(self, node: CommandSubmitter) -> None:
        """Everything is asked of the node and its state."""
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
        """Where a request goes that a ready instance of the model can answer; waits while one is coming up.

        `context_tokens`: room for so much is needed, whatever the preset says. `places_for`: who wants a model placed
        that is not. Raises an ExoError when nothing will come.
        """
        told, awaited = "", ""
        meant = (preset.model, context_tokens or preset.context_tokens) if preset else (model, context_tokens)
        while True:
            state = self._node.state
            able = [each for each in state.instances.values() if isinstance(wanted, ChatParams) or makes_images(each)]
            instances = [each for each in able if answers_for(each, *meant)]
            ready = [each for each in instances if is_ready(state, each)]
            if model is None:
                _check_one(ready or instances)
            if ready:
                return self._address(self.replicas.choose(staying(state, ready), wanted, state))
            coming = [each for each in instances if instance_status(state, each)[0] != "failed"]
            if not instances and awaited and not state.ended_unasked(awaited):
                raise was_deleted(awaited)  # and whoever did that does not want it placed again
            if coming:
                awaited = coming[0].instance_id
                text = f"waiting for {awaited}: {instance_status(state, coming[0])[1]}"
            else:
                placed = await self._placed(self._nothing_ready(model, instances, wanted), model, places_for)
                if isinstance(placed, dict):
                    awaited = str(placed["instance_id"])
                    meant = meant if preset else (str(placed["model"]), None)
                    continue
                text = placed
            if text != told:
                told = text
                await tell({"type": "waiting", "text": text})
            await self._node.wait_changed(1.0)

    def more_room(self, than: Instance) -> int | None:
        """The context of another ready instance of the same model that takes more; None where there is none."""
        state = self._node.state
        same = [each for each in state.instances.values() if each.model_card.model_id == than.model_card.model_id]
        larger = [each.context_tokens for each in same if is_ready(state, each)]
        return min((each for each in larger if each > than.context_tokens), default=None)

    async def _placed(self, refused: ExoError, model: str | None, client: str | None) -> Item | str:
        """The instance that was missing, for which idle ones may have gone; or why it has to wait its turn.

        Raises the refusal where nobody wants one placed, or it would not help.
        """
        if refused.code != "no_instance" or model is None or client is None:
            raise refused
        wish = {"model": model, "evict": True, "again": True, "client": client}
        try:
            return cast("Item", (await self._wishes.place(wish, tell_nobody))["item"])
        except InfeasibleError as error:
            in_use = error.details.get("in_use")
            if not isinstance(in_use, list):
                raise
            names = ", ".join(map(str, cast("list[object]", in_use)))
            return f"{model} waits its turn: {names} is in use, and in the way"

    def _nothing_ready(self, model: str | None, instances: list[Instance], wanted: GenerationParams) -> ExoError:
        name = model or "smollm2"
        if not instances:
            if (fault := no_master(self._node)) is not None:
                return fault
            if isinstance(wanted, ImageParams):
                return self._no_images(model)
            what = f"no instance of {model!a}" if model else "no model is placed"
            return NotFoundError(what, f"exo place {name}", code="no_instance")
        item = instance_item(self._node.state, instances[0])
        return BadStateError(
            f"no ready instance of {item['model']}: {item['instance_id']} {item['progress']}",
            f"exo runners restart {item['instance_id']}",
            code="not_ready",
        )

    def _no_images(self, model: str | None) -> NotFoundError:
        if any(map(makes_images, self._node.state.instances.values())):
            return NotFoundError(f"no instance of {model!a} makes images", "exo runners -o wide", code="no_instance")
        return NotFoundError("no image engine on this cluster", "exo runners -o wide", code="no_image_engine")

    def _address(self, instance: Instance) -> Rank0:
        node_id = instance.shards[0].node_id
        return Rank0(instance, None if node_id == self._node.node_id else address_of(self._node, node_id))


def was_deleted(instance_id: str) -> BadStateError:
    """What somebody is told whose instance went while it was waited for."""
    return BadStateError(f"instance {instance_id} was deleted", "exo runners", code="instance_deleted")


def _check_one(instances: list[Instance]) -> None:
    """Who names no model means the only one. Raises UsageError."""
    models = sorted({each.model_card.model_id for each in instances})
    if len(models) > 1:
        raise UsageError(
            f"several models are placed: {', '.join(models)}",
            f"exo chat --model {models[0]}",
            code="several_models",
            details={"models": models},
        )
