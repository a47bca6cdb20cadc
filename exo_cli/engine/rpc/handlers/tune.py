"""The RPC handler of `exo bench --tune`: tries a replica on other engines, nodes and options, and keeps the best."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import trio

from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.desired_state import list_model_instances, placement_status
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import BadStateError, ExoError, UsageError
from exo_cli.engine.core.instance import Configuration, EngineChoice, Instance, TunableOptions, Tuning
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.workloads import AGENT
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.benchmark import Workload
from exo_cli.engine.core.protocol.commands import Command, PlaceInstance, ReconfigureInstance, SaveTuning
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.scheduler.tuning import (
    MIN_TUNING_RUNS,
    Profile,
    Rival,
    choose_trial_workload,
    estimate_profile,
    has_configuration,
    list_rivals,
    list_trial_values,
    order_tuned_keys,
    predict_seconds,
)
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.benchmark import BenchmarkSession, has_requests, select_instance
from exo_cli.engine.rpc.handlers.cluster_models import ClusterModelHandlers
from exo_cli.engine.rpc.handlers.engine_rivals import list_engine_rivals
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.store.pinned import stored_name

_LOAD_SECONDS, _RESTORE_SECONDS = 1800.0, 20.0
_PROMPT_TOKENS = 256
_ROUNDS_TO_WIN = 2


class TuneHandlers:
    """The handler that tunes an instance."""

    def __init__(self, node: RpcContext, generation: GenerationHandlers) -> None:
        self._node = node
        self._generation = generation

    async def tune(self, params: rpc.TuneParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.ListResult[rpc.TuningTrial]:
        """Time `instance` on other engines and nodes, and with each option that depends on hardware.

        Clear winners are kept. After an error or a cancellation, the instance gets its own back. Emits `progress`.
        """
        fields = {name: params.get(name) for name in Workload.model_fields}
        workload = Workload.model_validate(fields | {"concurrency": (1,)})
        if workload.runs < MIN_TUNING_RUNS:
            raise UsageError(f"--runs: --tune needs at least {MIN_TUNING_RUNS} to judge noise", "exo bench --tune")
        instance = await select_instance(self._node, params.get("instance"))
        if not engine_profile(instance.engine).has_speed_model and not instance.is_foreign:
            message = f"--tune: the {instance.engine!a} engine has no options to tune"
            raise UsageError(message, f"exo bench {instance.instance_id}")
        if instance.placement.before_trial:
            message = f"{instance.served_card.model_id} is being tuned; an abandoned trial ends after an idle minute"
            raise BadStateError(message, "exo tasks", code="busy")
        engine_rivals = await list_engine_rivals(self._node, instance)
        rivals = [*await self._list_rivals(instance), *(each.rival for each in engine_rivals)]
        session = _TuningSession(self._node, self._generation, instance, rivals, workload, params, emit)
        if params.get("dry_run"):
            return {"items": [session.add_untried_row(rival) for rival in rivals]}
        try:
            return {"items": await session.run({each.command.engine: each.command for each in engine_rivals})}
        except BaseException:
            with trio.move_on_after(_RESTORE_SECONDS, shield=True):
                await session.restore()
            raise

    async def _list_rivals(self, instance: Instance) -> list[Rival]:
        """List the placements to race. The log remembers downloads whose files are gone, so ask the nodes."""
        if len(self._node.state.nodes) == 1:
            return []
        copies = (await ClusterModelHandlers(self._node).cluster_models({}, None))["items"]
        stored = {(copy.get("node_id"), copy["model"]) for copy in copies}
        state = self._node.state.copy()
        for node_id in state.downloads.keys() - {*instance.node_ids}:
            for card in (component.model_card for component in instance.components):
                if (node_id, stored_name(card)) not in stored:
                    state.downloads[node_id].pop(card.model_id, None)
        return await trio.to_thread.run_sync(list_rivals, state, instance)


class _Trial(NamedTuple):
    """An instance as it was loaded, its latest timings, and its row in the report."""

    instance: Instance
    profile: Profile
    row: rpc.TuningTrial


def _label(trial: _Trial, best: Profile) -> None:
    if trial.profile.is_clearly_faster(best):
        trial.row["result"] = "faster"
    elif best.is_clearly_faster(trial.profile):
        trial.row["result"] = "slower"


class _InterruptedError(BadStateError):
    """Something else used or changed the instance, so no further trial would be valid."""


def _busy_error() -> _InterruptedError:
    message = "cannot tune an instance that is serving other requests; it keeps its options"
    return _InterruptedError(message, "exo tasks", code="busy")


class _TuningSession:
    """A race of placements, then a search along one option at a time. A winner must win two of three separate loads."""

    def __init__(
        self,
        node: RpcContext,
        generation: GenerationHandlers,
        instance: Instance,
        rivals: Sequence[Rival],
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
        self._node_ids = instance.node_ids  # Where the last trial has put the replica.
        self._rivals = [each for each in rivals if params.get("allow_download") or not each.download_bytes]
        self._skipped = [each for each in rivals if each not in self._rivals]
        # Each set of nodes is weighed as it is first tried, so that only timings tell its options apart.
        contenders = (instance, *(rival.instance for rival in self._rivals))
        self._placements = {(each.engine, each.node_ids): each for each in contenders}
        # A replica on or beside another program's server is timed as it runs.
        others = (
            each
            for each in list_model_instances(node.state, instance.served_card.model_id)
            if each.instance_id != instance.instance_id
        )
        self._peers = [
            each for each in others if (each.is_foreign or instance.is_foreign) and is_serving(node.state, each)
        ]
        self._has_servers = any(each.is_foreign for each in (*contenders, *self._peers))
        self._requests = choose_trial_workload(instance, is_race=bool(self._rivals or self._peers))
        self._prompt_tokens = workload.prompt_tokens or self._choose_prompt_tokens()
        self._workload = copy_with(workload, {"prompt_tokens": self._prompt_tokens})
        self._rows = list[rpc.TuningTrial]()
        self._baseline: Profile | None = None
        self._depth_tokens: int | None = None  # The first trial sets it for all.

    def _choose_prompt_tokens(self) -> int:
        """Return a prompt length that fills the largest prefill batch to be tried, up to half the context."""
        lengths = [AGENT.request.new_tokens if self._rivals else _PROMPT_TOKENS]
        for instance in self._placements.values():
            batches = (instance.batch_tokens, *list_trial_values(self._original_state, instance, "batch_tokens"))
            lengths += (size for size in batches if isinstance(size, int))
        return min(max(lengths), self._original.context_tokens // 2)

    async def run(self, commands_by_engine: Mapping[str, PlaceInstance]) -> list[rpc.TuningTrial]:
        """Race the placements, tune each option of the winner, and keep the best. Return a row for each trial.

        If another engine wins, its command makes it the declared one.
        """
        best = await self._measure(self._original, label="original")
        for rival in self._skipped:
            self.add_untried_row(rival)
        best = winner = await self._challenge(best, [rival.instance for rival in self._rivals])
        for key in order_tuned_keys(best.instance):
            values = list_trial_values(self._original_state, best.instance, key)
            best = await self._challenge(best, [copy_with(best.instance, {key: value}) for value in values])
        instance = await self._load(best.instance)
        options = TunableOptions.of(instance)
        await self._submit(ReconfigureInstance(instance_id=instance.placement_id, options=options))  # The trial ends.
        await self._save(winner.instance, options)
        if command := commands_by_engine.get(instance.engine):
            edit = {"source": Source.OWNER, "stated": (), "keep_alive_seconds": instance.keep_alive_seconds}
            await self._submit(copy_with(command, edit))
        for row in self._rows:
            row.update({"instance_id": instance.instance_id, "is_chosen": row is best.row})
        for peer in self._peers:  # Routing learns from these requests which replica is faster.
            trial = await self._time(peer, "within_noise")
            trial.row["instance_id"] = peer.instance_id
            _label(trial, best.profile)
        return self._rows

    async def _challenge(self, incumbent: _Trial, contenders: Sequence[Instance]) -> _Trial:
        """Try each contender, and return the best trial so far, which may still be `incumbent`."""
        challengers = list[_Trial]()
        for contender in contenders:
            trial = await self._try(contender, incumbent.profile)
            if trial and trial.profile.has_better_median(incumbent.profile):
                challengers.append(trial)
        if not challengers:
            return incumbent
        fastest = min(challengers, key=lambda challenger: challenger.profile.median_seconds)
        return await self._run_best_of_three(fastest, incumbent)

    async def _run_best_of_three(self, challenger: _Trial, incumbent: _Trial) -> _Trial:
        """Return the winner of up to three rounds. The challenger wins only if it is clearly faster in two."""
        # The measurements so far are the first round.
        n_wins = int(challenger.profile.is_clearly_faster(incumbent.profile))
        n_losses = 1 - n_wins
        while n_losses < _ROUNDS_TO_WIN:
            # Measure the incumbent again: other load may have slowed its earlier runs.
            remeasured = await self._measure(incumbent.instance, label="repeated")
            incumbent = incumbent._replace(profile=remeasured.profile)
            trial = await self._try(challenger.instance, incumbent.profile)
            if trial is None:  # The challenger failed to run.
                break
            if trial.profile.is_clearly_faster(incumbent.profile):
                n_wins += 1
            else:
                n_losses += 1
            if n_wins == _ROUNDS_TO_WIN:
                return trial
        return incumbent

    async def _try(self, wanted: Instance, best: Profile) -> _Trial | None:
        """Measure `wanted` and label its row by comparison with `best`. Return None if it does not fit or run."""
        try:
            trial = await self._measure(wanted, "within_noise")  # A clear difference relabels the row below.
        except _InterruptedError:
            raise  # This ends the whole session. Other errors rule out only this contender.
        except ExoError as error:
            self._add_row(wanted, "failed")["error"] = error.message
            return None
        _label(trial, best)
        return trial

    async def _measure(self, wanted: Instance, label: str) -> _Trial:
        """Load the replica like `wanted`, benchmark it, and add a row with `label` to the report.

        Speedups are relative to the session's first measurement. Raises _InterruptedError if other requests interfere.
        """
        if await has_requests(self._node, self._require_instance()):
            raise _busy_error()
        return await self._time(await self._load(wanted), label)

    async def _time(self, instance: Instance, label: str) -> _Trial:
        async def emit_progress(event: rpc.ProgressEvent) -> None:
            await self._show_progress(instance, str(event.get("text")))

        session = BenchmarkSession(self._node, self._generation, instance, self._workload, emit_progress)
        rates = await session.measure_rates(self._depth_tokens)
        self._depth_tokens = rates.depth_tokens
        if session.was_shared:  # Another request ran during the benchmark.
            raise _busy_error()
        # A server has no speed model, so beside one, all rates are weighed alike.
        placement = self._original if self._has_servers else self._placements[instance.engine, instance.node_ids]
        profile = estimate_profile(self._original_state, placement, self._requests, rates, self._prompt_tokens)
        if self._baseline is None:
            self._baseline = profile
        row = self._add_row(instance, label)
        row["prefill_tokens_per_second"], row["decode_tokens_per_second"], row["edit_tokens_per_second"] = rates.medians
        row["predicted_seconds"] = self._predict_seconds(instance)
        row["measured_seconds"] = profile.median_seconds
        row["speedup"] = self._baseline.median_seconds / profile.median_seconds
        speedup_of_each_run = [self._baseline.median_seconds / seconds for seconds in profile.seconds]
        row["samples"] = speedup_of_each_run
        return _Trial(instance, profile, row)

    # The report

    def _predict_seconds(self, instance: Instance) -> float | None:
        return None if instance.is_foreign else predict_seconds(self._original_state, instance, self._requests)

    def _format_options(self, instance: Instance) -> str:
        options = TunableOptions.of(instance).format()
        return f"--engine {instance.engine} {options}".strip() if self._has_servers else options

    def _name_nodes(self, instance: Instance) -> list[str]:
        return [self._original_state.name_of(node_id) for node_id in instance.node_ids]

    async def _show_progress(self, instance: Instance, text: str) -> None:
        subject = self._format_options(instance) or "defaults"
        if self._rivals:
            subject = f"{'+'.join(self._name_nodes(instance))}, {subject}"
        await self._emit({"type": "progress", "text": f"{subject}: {text}"})

    def add_untried_row(self, rival: Rival) -> rpc.TuningTrial:
        """Add the row of a placement that is only predicted."""
        row = self._add_row(rival.instance, "not_tried")
        row["predicted_seconds"] = self._predict_seconds(rival.instance)
        row["download_bytes"] = rival.download_bytes
        return row

    def _add_row(self, instance: Instance, result: str) -> rpc.TuningTrial:
        row: rpc.TuningTrial = {
            "instance_id": self._original.instance_id,
            "model": self._original.served_card.model_id,
            "node_names": self._name_nodes(instance),
            "options": self._format_options(instance),
            "result": result,
            "is_chosen": False,
            "prefill_tokens_per_second": None,
            "decode_tokens_per_second": None,
            "edit_tokens_per_second": None,
            "predicted_seconds": None,
            "measured_seconds": None,
            "speedup": None,
            "samples": [],
            "download_bytes": 0,
            "error": None,
        }
        self._rows.append(row)
        return row

    # The instance

    def _require_instance(self) -> Instance:
        instance = placement_status(self._node.state, self._original.placement_id).instance
        if instance is None or instance.node_ids != self._node_ids:
            model_id = self._original.served_card.model_id
            raise _InterruptedError(f"{model_id} was deleted or moved during tuning", "exo runners", code="not_ready")
        return instance

    async def _submit(self, command: Command) -> None:
        handlers = InstanceHandlers(self._node)
        await handlers.wait_applied(await handlers.submit(command, self._origin))

    async def _load(self, wanted: Instance) -> Instance:
        """Load the replica like `wanted`, and return it once ready. Its first failure raises."""
        placement_id = self._require_instance().placement_id
        choice = EngineChoice.of(wanted) if self._has_servers else None
        configuration = Configuration(options=TunableOptions.of(wanted), shards=wanted.shards, choice=choice)
        if has_configuration(self._original, configuration):
            await self.restore()
        else:  # If the model fails now, `is_trial` keeps the scheduler from placing it differently.
            trial = ReconfigureInstance(instance_id=placement_id, **dict(configuration), is_trial=True)
            await self._submit(trial)
        self._node_ids = wanted.node_ids
        await self._show_progress(wanted, "loading")
        downloaded_bytes = 0
        with trio.move_on_after(_LOAD_SECONDS) as timeout:
            while True:
                instance = self._require_instance()
                state = self._node.state
                status, progress = instance_status(state, instance)
                if status == "ready" and has_configuration(instance, configuration):
                    return instance
                if status == "failed" or instance.instance_id in state.failures:
                    reason = progress.removeprefix("restarting after: ")
                    raise BadStateError(f"cannot load the model: {reason}", "exo runners", code="not_ready")
                n_bytes = sum(each.downloaded_bytes for each in state.downloads_of(instance))
                if status == "downloading" and n_bytes > downloaded_bytes:
                    downloaded_bytes = n_bytes
                    timeout.deadline = trio.current_time() + _LOAD_SECONDS
                    await self._show_progress(wanted, progress)
                await self._node.wait_changed(1.0)
        raise BadStateError("the model did not load in time", "exo runners", code="not_ready")

    async def _save(self, winner: Instance, options: TunableOptions) -> None:
        """Save how `options` differ from those with which `winner` raced, and that the other placements have lost."""
        changes = {key: value for key, value in options if value != getattr(winner, key)}
        # A later placement may not allow tensor parallelism, and a pipeline on the same nodes has won nothing.
        faster_node_ids = winner.node_ids if winner.strategy == "pipeline" else ()
        for engine, node_ids in self._placements:
            blank = Tuning(model_id=winner.model_card.model_id, engine=engine, node_ids=node_ids)
            saved = next((each for each in self._node.state.tunings if each.has_same_subject(blank)), blank)
            if engine != winner.engine:
                tuning = copy_with(saved, {"faster_engine": winner.engine})
            elif node_ids != winner.node_ids:
                tuning = copy_with(saved, {"faster_node_ids": faster_node_ids})
            else:
                tuning = copy_with(saved, {"options": copy_with(saved.options, changes), "faster_engine": None})
                if self._rivals:
                    tuning = copy_with(tuning, {"faster_node_ids": ()})
            if tuning != saved:
                await self._submit(SaveTuning(tuning=tuning))

    async def restore(self) -> None:
        """End any trial of the replica, if it has an instance. Raises ExoError if its options no longer fit."""
        placement_id = self._original.placement_id  # It stays valid if a trial that is in flight replaces the instance.
        if placement_status(self._node.state, placement_id).instance:
            await self._submit(ReconfigureInstance(instance_id=placement_id))
