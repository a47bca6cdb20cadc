"""The RPC handler of `exo bench --tune`: loads one instance with other options in turn, and keeps the fastest."""

from typing import NamedTuple

import trio

from exo_cli.engine.core.desired_state import placement_status
from exo_cli.engine.core.errors import BadStateError, ExoError, UsageError
from exo_cli.engine.core.instance import Instance, TunableOptions, Tuning
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.benchmark import Workload
from exo_cli.engine.core.protocol.commands import Command, ReconfigureInstance, SaveTuning
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.scheduler.tuning import (
    MIN_TUNING_RUNS,
    TUNED_KEYS,
    Profile,
    estimate_profile,
    list_trial_values,
)
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.benchmark import BenchmarkSession, has_requests, select_instance
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers

_LOAD_SECONDS, _RESTORE_SECONDS = 1800.0, 20.0
_PROMPT_TOKENS = 256
_ROUNDS_TO_WIN = 2


class TuneHandlers:
    """The handler that tunes an instance."""

    def __init__(self, node: RpcContext, generation: GenerationHandlers) -> None:
        self._node = node
        self._generation = generation

    async def tune(self, params: rpc.TuneParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.ListResult[rpc.TuningTrial]:
        """Time `instance` with each option that depends on hardware, and keep clear winners. Emits `progress`.

        After an error or a cancellation, the instance gets its original options back.
        """
        fields = {name: params.get(name) for name in Workload.model_fields}
        workload = Workload.model_validate(fields | {"concurrency": (1,)})
        if workload.runs < MIN_TUNING_RUNS:
            raise UsageError(f"--runs: --tune needs at least {MIN_TUNING_RUNS} to judge noise", "exo bench --tune")
        instance = await select_instance(self._node, params.get("instance"))
        if instance.engine not in {"mlx", "llamacpp"}:
            message = f"--tune: the {instance.engine!a} engine has no options to tune"
            raise UsageError(message, f"exo bench {instance.instance_id}")
        session = _TuningSession(self._node, self._generation, instance, workload, params, emit)
        try:
            return {"items": await session.run()}
        except BaseException:
            with trio.move_on_after(_RESTORE_SECONDS, shield=True):
                await session.restore()
            raise


class _Trial(NamedTuple):
    profile: Profile
    row: rpc.TuningTrial


class _Incumbent(NamedTuple):
    """The best options so far: an instance that has them, their latest timings, and their row in the report."""

    instance: Instance
    profile: Profile
    row: rpc.TuningTrial


class _Challenger(NamedTuple):
    profile: Profile
    options: TunableOptions


class _InterruptedError(BadStateError):
    """Something else used or changed the instance, so no further trial would be valid."""


def _busy_error() -> _InterruptedError:
    message = "cannot tune an instance that is serving other requests; it keeps its options"
    return _InterruptedError(message, "exo tasks", code="busy")


class _TuningSession:
    """A search along one option at a time. A winner must beat the best options in two of three separate loads."""

    def __init__(
        self,
        node: RpcContext,
        generation: GenerationHandlers,
        instance: Instance,
        workload: Workload,
        params: rpc.TuneParams,
        emit: rpc.Emit[rpc.ProgressEvent],
    ) -> None:
        self._node = node
        self._generation = generation
        self._emit = emit
        self._origin: rpc.CommandMetadata = {"client": params.get("client"), "user": params.get("user")}
        self._original = instance
        self._original_state = node.state.copy()  # Trials add observations, which must not change how they are weighed.
        self._prompt_tokens = workload.prompt_tokens or self._choose_prompt_tokens()
        self._workload = copy_with(workload, {"prompt_tokens": self._prompt_tokens})
        self._rows = list[rpc.TuningTrial]()
        self._baseline: Profile | None = None
        self._depth_tokens: int | None = None  # The first trial sets it for all.

    def _choose_prompt_tokens(self) -> int:
        """Return a prompt length that fills the largest prefill batch to be tried, up to half the context."""
        instance = self._original
        batches = list_trial_values(self._node.state, instance, "batch_tokens")
        largest = max((size for size in batches if isinstance(size, int)), default=0)
        return min(max(_PROMPT_TOKENS, largest, instance.batch_tokens or 0), instance.context_tokens // 2)

    async def run(self) -> list[rpc.TuningTrial]:
        """Tune each option in turn, load and save the best options, and return a row for each trial."""
        original = TunableOptions.of(self._original)
        first_trial = await self._measure(original, label="original")
        best = _Incumbent(self._original, first_trial.profile, first_trial.row)
        for key in TUNED_KEYS:
            best = await self._tune_option(key, best)
        tuned = TunableOptions.of(best.instance)
        instance = await self._load(tuned, is_trial=False)
        if tuned != original:
            changes = {key: value for key, value in tuned if value != getattr(original, key)}
            await self._save(changes)
        return [{**row, "instance_id": instance.instance_id, "is_chosen": row is best.row} for row in self._rows]

    async def _tune_option(self, key: str, incumbent: _Incumbent) -> _Incumbent:
        """Try each value of the option `key`, and return the best options so far, which may still be `incumbent`."""
        best_options = TunableOptions.of(incumbent.instance)
        challengers = list[_Challenger]()
        for value in list_trial_values(self._node.state, incumbent.instance, key):
            options = copy_with(best_options, {key: value})
            trial = await self._try_options(options, incumbent.profile)
            if trial and trial.profile.has_better_median(incumbent.profile):
                challengers.append(_Challenger(trial.profile, options))
        if not challengers:
            return incumbent
        fastest = min(challengers, key=lambda challenger: challenger.profile.median_seconds)
        return await self._run_best_of_three(fastest, incumbent)

    async def _run_best_of_three(self, challenger: _Challenger, incumbent: _Incumbent) -> _Incumbent:
        """Return the winner of up to three rounds. The challenger wins only if it is clearly faster in two."""
        # The measurements so far are the first round.
        n_wins = int(challenger.profile.is_clearly_faster(incumbent.profile))
        n_losses = 1 - n_wins
        while n_losses < _ROUNDS_TO_WIN:
            # Measure the incumbent again: other load may have slowed its earlier runs.
            remeasured = await self._measure(TunableOptions.of(incumbent.instance), label="repeated")
            incumbent = incumbent._replace(profile=remeasured.profile)
            trial = await self._try_options(challenger.options, incumbent.profile)
            if trial is None:  # The challenger failed to run.
                break
            if trial.profile.is_clearly_faster(incumbent.profile):
                n_wins += 1
            else:
                n_losses += 1
            if n_wins == _ROUNDS_TO_WIN:
                instance = self._require_instance()  # The instance is still loaded with the challenger's options.
                return _Incumbent(instance, trial.profile, trial.row)
        return incumbent

    async def _try_options(self, options: TunableOptions, rival: Profile) -> _Trial | None:
        """Measure `options` and label their row by comparison with `rival`. Return None if they do not fit or run."""
        try:
            profile, row = await self._measure(options, "within_noise")  # A clear difference relabels the row below.
        except _InterruptedError:
            raise  # This ends the whole session. Other errors rule out only these options.
        except ExoError as error:
            row = self._add_row(options, "failed")
            row["error"] = error.message
            return None
        if profile.is_clearly_faster(rival):
            row["result"] = "faster"
        elif rival.is_clearly_faster(profile):
            row["result"] = "slower"
        return _Trial(profile, row)

    async def _measure(self, options: TunableOptions, label: str) -> _Trial:
        """Reload the instance with `options`, benchmark it, and add a row with `label` to the report.

        Speedups are relative to the session's first measurement. Raises _InterruptedError if other requests interfere.
        """

        async def emit_progress(event: rpc.ProgressEvent) -> None:
            await self._emit({"type": "progress", "text": f"{options.format() or 'defaults'}: {event.get('text')}"})

        if await has_requests(self._node, self._require_instance()):
            raise _busy_error()
        await emit_progress({"type": "progress", "text": "loading"})
        has_changed_options = options != TunableOptions.of(self._original)
        # If the model fails with the changed options, `is_trial` keeps the scheduler from placing it differently.
        instance = await self._load(options, is_trial=has_changed_options)
        session = BenchmarkSession(self._node, self._generation, instance, self._workload, emit_progress)
        rates = await session.measure_rates(self._depth_tokens)
        self._depth_tokens = rates.depth_tokens
        if session.was_shared:  # Another request ran during the benchmark.
            raise _busy_error()
        profile = estimate_profile(self._original_state, self._original, rates, self._prompt_tokens)
        if self._baseline is None:
            self._baseline = profile
        row = self._add_row(options, label)
        row["prefill_tokens_per_second"], row["decode_tokens_per_second"], row["edit_tokens_per_second"] = rates.medians
        row["speedup"] = self._baseline.median_seconds / profile.median_seconds
        speedup_of_each_run = [self._baseline.median_seconds / seconds for seconds in profile.seconds]
        row["samples"] = speedup_of_each_run
        return _Trial(profile, row)

    def _add_row(self, options: TunableOptions, result: str) -> rpc.TuningTrial:
        row: rpc.TuningTrial = {
            "instance_id": self._original.instance_id,
            "model": self._original.served_card.model_id,
            "options": options.format(),
            "result": result,
            "is_chosen": False,
            "prefill_tokens_per_second": None,
            "decode_tokens_per_second": None,
            "edit_tokens_per_second": None,
            "speedup": None,
            "samples": [],
            "error": None,
        }
        self._rows.append(row)
        return row

    # The instance

    def _require_instance(self) -> Instance:
        instance = placement_status(self._node.state, self._original.placement_id).instance
        if instance is None or instance.node_ids != self._original.node_ids:
            model_id = self._original.served_card.model_id
            raise _InterruptedError(f"{model_id} was deleted or moved during tuning", "exo runners", code="not_ready")
        return instance

    async def _submit(self, command: Command) -> None:
        handlers = InstanceHandlers(self._node)
        await handlers.wait_applied(await handlers.submit(command, self._origin))

    async def _load(self, options: TunableOptions, *, is_trial: bool) -> Instance:
        """Reconfigure the instance with `options` and return it once ready. Its first failure to load raises."""
        instance_id = self._require_instance().instance_id
        await self._submit(ReconfigureInstance(instance_id=instance_id, options=options, is_trial=is_trial))
        with trio.move_on_after(_LOAD_SECONDS):
            while True:
                instance = self._require_instance()
                state = self._node.state
                status, progress = instance_status(state, instance)
                if status == "ready" and TunableOptions.of(instance) == options:
                    return instance
                if status == "failed" or instance.instance_id in state.failures:
                    reason = progress.removeprefix("restarting after: ")
                    raise BadStateError(f"cannot load the model: {reason}", "exo runners", code="not_ready")
                await self._node.wait_changed(1.0)
        raise BadStateError("the model did not load in time", "exo runners", code="not_ready")

    async def _save(self, changes: dict[str, object]) -> None:
        """Merge the changed options into the saved tuning for this model, engine and set of nodes."""
        instance = self._original
        blank = Tuning(model_id=instance.model_card.model_id, engine=instance.engine, node_ids=instance.node_ids)
        saved_options = (saved.options for saved in self._node.state.tunings if saved.has_same_subject(blank))
        merged_options = copy_with(next(saved_options, blank.options), changes)
        await self._submit(SaveTuning(tuning=copy_with(blank, {"options": merged_options})))

    async def restore(self) -> None:
        """Give the instance its original options, if it still exists. Raises ExoError if they no longer fit."""
        instance = placement_status(self._node.state, self._original.placement_id).instance
        original = TunableOptions.of(self._original)
        if instance is not None:  # Submit even if the options look unchanged: a reconfiguration may be in flight.
            # The command also accepts a placement ID, which stays valid if that reconfiguration replaces the instance.
            await self._submit(ReconfigureInstance(instance_id=instance.placement_id, options=original))
