"""The tasks that a runner works on: taken up from its line, gone on with step by step, each to its one Done.

It knows the engine and the frames, and not where orders come from. A task that fails fails alone; the loss of the group
ends them all, and is raised.
"""

import hashlib
import json

from exo_cli.engine.core.images import Image
from exo_cli.engine.core.tasks import ChatParams, GenerationParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import Engine, EngineError, GroupLostError, Made, Piece, Result
from exo_cli.engine.inference.panics import convert_panics
from exo_cli.engine.runner import aside
from exo_cli.engine.runner.frames import Done, Generate, Step, StepImage, StepText
from exo_cli.engine.runner.inbox import Inbox
from exo_cli.engine.runner.outgoing import Outgoing

UNNAMED_CODE = "generation_failed"


class OrderError(Exception):
    """An order that makes no sense in this status."""


class Work:
    """What is at work on one engine, by task: the digest of what was asked."""

    def __init__(self, engine: Engine, rank: int, inbox: Inbox, outgoing: Outgoing) -> None:
        """Nothing is at work."""
        self._engine, self._rank = engine, rank
        self._inbox, self._outgoing = inbox, outgoing
        self._digests: dict[str, str] = {}
        self.prompt_tokens = self.cached_tokens = 0

    @property
    def count(self) -> int:
        """How many are at work."""
        return len(self._digests)

    @property
    def has_room(self) -> bool:
        """Whether one more may begin."""
        return self.count < self._engine.seats

    def take_up(self, order: Generate) -> None:
        """Begin with a task; on another rank than 0 return when it is over.

        Raises:
            GroupLostError: a rank is gone; the task has its Done.
        """
        self._digests[order.task_id] = ""
        try:
            if order.params is None:
                self._follow()
                self._end(order.task_id, Result("stop"))
                return
            self._digests[order.task_id] = _digest(order.params)
            if self._rank != 0:
                raise EngineError("only rank 0 takes the words of a request", "wrong_rank")
            with convert_panics():
                self._engine.begin(order.task_id, order.params, lambda: self._is_cancelled(order.task_id))
        except Exception as error:
            self._end(order.task_id, error)
            if isinstance(error, GroupLostError):
                raise

    def go_on(self) -> None:
        """One step of all. What they made leaves as one frame.

        Raises:
            GroupLostError: a rank is gone; all tasks have their Done.
        """
        try:
            with convert_panics():
                self._hand_out(list(self._engine.step()))
        except Exception as error:
            # Not one of them: the next ones would fail the same way.
            for task_id in list(self._digests):
                self._end(task_id, error)
            if isinstance(error, GroupLostError):
                raise

    def _is_cancelled(self, task_id: str) -> bool:
        # After a failed step the engine may still hold tasks that have already been reported as failed.
        return task_id not in self._digests or self._inbox.cancelled(task_id)

    def _follow(self) -> None:
        if self._rank == 0:
            raise EngineError("rank 0 was given a request without its words", "wrong_rank")
        self._engine.follow()

    def _hand_out(self, made: list[tuple[str, Made]]) -> None:
        pieces = [(task_id, each) for task_id, each in made if isinstance(each, Piece | ToolCall)]
        images = [StepImage(task_id=task_id, image=each) for task_id, each in made if isinstance(each, Image)]
        if pieces or images:
            texts = tuple(_said(task_id, each) for task_id, each in pieces)
            self._outgoing.send(Step(texts=texts, images=tuple(images)))
        for task_id, each in made:
            # A step that fails after a task has ended in it ends that once more.
            if isinstance(each, Result | Exception) and task_id in self._digests:
                self._end(task_id, each)

    def _end(self, task_id: str, ending: Result | Exception) -> None:
        """The one Done of a task."""
        if isinstance(ending, Exception):
            aside.print_stack(ending)
            code = ending.code if isinstance(ending, EngineError) else UNNAMED_CODE
            ending = Result("error", error=sentence(ending), code=code)
        self.prompt_tokens += ending.usage.prompt_tokens
        self.cached_tokens += ending.usage.cached_tokens
        digest = self._digests.pop(task_id)
        self._inbox.finish(task_id)
        self._outgoing.send(
            Done(
                task_id=task_id,
                reason=ending.reason,
                # A message may quote a lone surrogate, which cannot be encoded.
                error=ending.error and ending.error.encode(errors="replace").decode(),
                code=ending.code or (UNNAMED_CODE if ending.reason == "error" else None),
                usage=ending.usage,
                seed=ending.seed,
                digest=digest or None,
                stopped_by=ending.stopped_by,
            )
        )


def _said(task_id: str, said: Piece | ToolCall) -> StepText:
    if isinstance(said, ToolCall):
        return StepText(task_id=task_id, call=said)
    return StepText(task_id=task_id, text=said.text, tokens=said.tokens, kind=said.kind, logprobs=said.logprobs)


def sentence(error: BaseException) -> str:
    """An error as one line for people: what we say ourselves as it is, foreign ones with their class."""
    text = " ".join(str(error).split())[:2000]
    if isinstance(error, EngineError | OrderError):
        return text
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def _digest(params: GenerationParams) -> str:
    if isinstance(params, ChatParams):
        words: object = params.model_dump(include={"messages", "tools"}, exclude_defaults=True)
    else:
        words = [params.prompt, params.image]
    return hashlib.sha256(json.dumps(words).encode()).hexdigest()[:16]
