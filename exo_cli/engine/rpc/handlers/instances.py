"""RPC handlers that place, delete and restart instances, and placement dry runs."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import cast

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration_reducer import get_declaration
from exo_cli.engine.core.desired_state import (
    absent_replicas,
    desired_instances,
    find_replica,
    instances_of,
    iter_replicas,
    model_placements,
    placement_status,
    replica_of,
)
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import (
    BadStateError,
    ConflictError,
    ExoError,
    InfeasibleError,
    NotFoundError,
    Rejection,
    UnavailableError,
    rejection_to_error,
)
from exo_cli.engine.core.events import By, DeleteReason
from exo_cli.engine.core.health import describe_condition
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.ids import derive_instance_id
from exo_cli.engine.core.instance import Instance, split_counts
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.placement import Plan, explain_instance, explain_plan, without_instances
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.placement.command_line import place_params
from exo_cli.engine.core.placement.evictions import choose_plan_with_evictions
from exo_cli.engine.core.placement.impairments import list_impairments
from exo_cli.engine.core.placement.reports import describe_memory_limits, explain_speed
from exo_cli.engine.core.placement.second_machine import compare_second_machine
from exo_cli.engine.core.placement.workloads import AGENT
from exo_cli.engine.core.placement_options import (
    InstanceOptions,
    option_values,
)
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import (
    Command,
    DeleteInstance,
    ForgetRunner,
    PlaceInstance,
    PromoteNode,
    RestartInstance,
    SetKeepAlive,
    Submission,
)
from exo_cli.engine.core.protocol.instance_json import (
    deleting_instance_items,
    instance_item,
    instance_items,
    runner_items,
)
from exo_cli.engine.core.protocol.messages import CommandResult
from exo_cli.engine.core.scheduler.declarations import name_declaration
from exo_cli.engine.core.scheduler.edits import edit_declaration, list_replaced, without_replaced
from exo_cli.engine.core.scheduler.instances import (
    build_placement,
    find_existing_instance,
    matching_instances,
    plan_with_evictions,
    select_context,
)
from exo_cli.engine.core.scheduler.model_specs import suits_request
from exo_cli.engine.core.scheduler.placement_advice import add_advice, suggest_gpu_context
from exo_cli.engine.core.scheduler.placement_candidates import list_plan_options
from exo_cli.engine.core.scheduler.placement_request import (
    PlacementRequest,
    list_variants,
    plan_request,
    refuse_request,
)
from exo_cli.engine.core.scheduler.request_routing import runs_model
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.gpu_warnings import list_gpu_warnings
from exo_cli.engine.rpc.handlers.placement_resolver import (
    PlacementResolver,
    ResolvedPlacement,
    check_same_files,
    plan_in_thread,
)
from exo_cli.engine.rpc.names import (
    expand_alias,
    find_absent_replica,
    find_preset,
    is_name_of,
    match_runners,
    resolve_instance,
    resolve_instance_or_host,
    resolve_item,
    resolve_model_name,
    select_model_replicas,
)
from exo_cli.engine.rpc.node_json import master_link_item, no_master_error, no_quorum_error
from exo_cli.engine.rpc.weights import wait_for_reloads
from exo_cli.engine.store.presets import Preset
from exo_cli.engine.store.progress import emit_progress
from exo_cli.engine.system.random_ids import random_id

_QUICK_HASH_SECONDS = 10.0


def cards_without_digest(command: PlaceInstance) -> dict[str, ModelCard]:
    """Return the command's local models (those not from the hub) that have no digest yet, by field name.

    Only a local model's card has an `origin`, the node that has its files. Its `revision` is the digest of those files.
    """
    cards = {"model_card": command.model_card, "draft": command.draft, "adapter": command.adapter}
    return {
        key: card for key, card in cards.items() if isinstance(card, ModelCard) and card.origin and not card.revision
    }


def describe_instance(state: State, instance: Instance) -> rpc.Instance:
    """Return an instance's item with its estimated speed, its memory figures and any warnings."""
    # The cast lets untyped fields into a TypedDict.
    item: rpc.Instance = {**instance_item(state, instance), **cast("rpc.Empty", explain_speed(state, instance))}
    if reason := _explain_unsaved_prefixes(state, instance):
        item["prefix_warning"] = f"prefixes of {instance.served_card.model_id} are not saved: {reason}"
    if warnings := list(list_gpu_warnings(state, instance)):
        item["gpu_warnings"] = warnings
    oom_warnings = describe_memory_limits(state, instance.model_card.model_id, instance.node_ids)
    impairments = [describe_condition(condition) for condition in list_impairments(state, instance.node_ids)]
    if health_warnings := [*impairments, *oom_warnings]:
        item["health_warnings"] = health_warnings
    mapped_bytes = sum(shard.offload.mapped_bytes for shard in instance.shards if shard.offload)
    if mapped_bytes:
        size = format_bytes(mapped_bytes)
        item["mmap_warning"] = f"{size} of experts do not fit in memory; reading them from disk is much slower"
    if offload := instance.shards[0].offload:
        item["max_concurrent_requests"] = offload.n_slots
    offloads_to_gpu = any(shard.offload and shard.devices for shard in instance.shards)
    if offloads_to_gpu:
        item["memory"] = cast("list[rpc.NodeFit]", explain_instance(state, instance).json_fields["memory"])
    if len(instance.shards) > 1:
        item["encrypted"] = instance.prefers_tls
    return item


def _explain_unsaved_prefixes(state: State, instance: Instance) -> str | None:
    """Return why a chat model's prefix cache is not saved although one of its nodes has `--save-prefixes`, or None."""
    hosts = [state.nodes[node_id].facts for node_id in instance.node_ids if node_id in state.nodes]
    is_requested = any(facts.saves_prefixes for facts in hosts)
    if not is_requested or "completion" not in instance_capabilities(state, instance):
        return None
    if not engine_profile(instance.engine).has_prefix_cache:
        return "--save-prefixes needs the mlx or llamacpp engine"
    required_hosts = hosts
    if instance.uses_rpc:  # Rank 0 saves the layers of all ranks.
        rank0_node = state.nodes.get(instance.node_ids[0])
        required_hosts = [rank0_node.facts] if rank0_node else []
    without_option = [facts.name for facts in required_hosts if not facts.saves_prefixes]
    if not without_option:
        return None
    return f"--save-prefixes is not set on {', '.join(without_option)}"


def plan_item(state: State, resolved: ResolvedPlacement, command: PlaceInstance) -> rpc.Instance:
    """Return the response item for a dry run: the instance that `command` would create or reuse, and its memory fit.

    The user's request may allow several *variants*, which are pairs of an engine and a model format. `command` places
    the variant that was chosen.

    Raises:
        InfeasibleError: the model does not fit; the details have the memory figures.
    """
    evicted: tuple[Instance, ...] = ()
    second_machine = list[rpc.SecondMachineUse]()
    if existing := find_existing_instance(state, command):
        instance = existing
        memory_fit = explain_instance(state, existing)
    else:
        evicted, plan = plan_with_evictions(without_replaced(state, command), command)
        if isinstance(plan, Rejection):
            raise _explain_refusal(state, resolved, rejection_to_error(plan))
        instance = plan.to_instance("dry-run")
        memory_fit = explain_plan(plan)
        if plan.problem.workload is AGENT and not evicted and not command.overcommit:
            second_machine = compare_second_machine(plan)
    variants = list_variants(state, resolved.request)
    matches = [match for variant in variants for match in matching_instances(state, variant.command)]
    item: rpc.Instance = {
        **describe_instance(state, instance),
        "status": "planned",
        "changed": "unchanged" if existing else "created",
        "matching_instances": [match.instance_id for match in matches],
        "shards": [
            {
                "node_id": shard.node_id,
                "layers": [shard.start_layer, shard.end_layer],
                "memory_bytes": shard.memory_bytes,
                "precision": shard.precision,
            }
            for shard in instance.shards
        ],
        **cast("rpc.Empty", memory_fit.json_fields),  # The cast lets untyped fields into a TypedDict.
        "request": _build_exact_params(instance, command, resolved.name),  # Params that reproduce this plan.
    }
    if not existing:
        _add_gpu_advice_to_item(state, resolved.request, instance, item)
    if second_machine:
        item["second_machine"] = second_machine
    if command.is_declaring:
        _add_edit_to_item(state, command, item)
    if evicted:
        item["evicted"] = [other.instance_id for other in evicted]
    return item


def _add_edit_to_item(state: State, command: PlaceInstance, item: rpc.Instance) -> None:
    """Add to a dry run's `item` what an owner's command does to a placed model."""
    edit = edit_declaration(state, command)
    if edit.existing and edit.is_change:
        item["changed"] = "changed"
    if replaced := list_replaced(state, edit):
        item["replaced"] = [instance.instance_id for instance in replaced]


def _build_exact_params(instance: Instance, command: PlaceInstance, name: str) -> JsonObject:
    """Return the `place` params that reproduce a planned instance exactly. Later entries override earlier ones."""
    instance_options = option_values(instance, InstanceOptions)
    scalar_options = {key: value for key, value in instance_options.items() if isinstance(value, int | str)}
    return {
        "model": name,
        "new": False,
        "force": False,
        "evict": False,
        **scalar_options,  # A reused instance may have options that the command leaves open.
        **place_params(command),
        # Pin everything that the planner chose.
        "strategy": instance.strategy,
        "nodes": list(instance.node_ids),
        "min_nodes": len(instance.shards),
        "layers": list(split_counts(instance.strategy, instance.shards)),
        "context_tokens": instance.context_tokens,
        "keep_alive_seconds": command.keep_alive_seconds or 0,
    }


def _add_gpu_advice_to_item(state: State, request: PlacementRequest, instance: Instance, item: rpc.Instance) -> None:
    """If an instance runs on the CPU only because of its requested context, add a warning and a fix to `item`."""
    if request.command.context_tokens is None or any(shard.devices for shard in instance.shards):
        return
    if not any(node.facts.devices for node in state.nodes.values()):
        return
    if suggestion := suggest_gpu_context(without_instances(state, [instance]), request):
        message = f"{instance.served_card.model_id} runs on the CPU, but {suggestion.what}"
        item["gpu_warnings"] = [*item.get("gpu_warnings", ()), {"message": message, "hints": [suggestion.command]}]
        item["gpu_alternative"] = cast("rpc.Nearest", suggestion.model_dump(mode="json"))


def _explain_refusal(state: State, resolved: ResolvedPlacement, error: ExoError) -> ExoError:
    """Return a placement error with advice on what would make the model fit.

    `error` is about one engine and model format. If the model fits with none of the engines and formats that the
    request allows, report the combination that comes closest to fitting instead.
    """
    state, request = without_replaced(state, resolved.command), resolved.request
    is_blocked_by_busy_instances = "in_use" in error.details
    if error.code == "infeasible" and not is_blocked_by_busy_instances:
        fitting_plan = plan_request(state, request)
        if fitting_plan is None:
            error = refuse_request(state, request)  # This builds the error of the closest combination.
    return add_advice(error, state, request)


def _predict_shortfall(state: State, command: PlaceInstance) -> int:
    """Return the bytes by which a forced placement overcommits memory, or 0."""
    if not command.force:
        return 0
    _, plan = choose_plan_with_evictions(without_replaced(state, command), command)
    return plan.missing_bytes if isinstance(plan, Plan) else 0


def _plan_successor(state: State, command: PlaceInstance, placement_id: str) -> Instance:
    """Return the instance that a rollout is expected to give a replica, even if it has to wait for memory."""
    _, plan = choose_plan_with_evictions(without_replaced(state, command), command)
    if isinstance(plan, Rejection):
        raise BadStateError(f"the change is declared, but cannot be placed: {plan.reason}", "exo status")
    instance = plan.to_instance(placement_id)
    placement = build_placement(command, instance, placement_id)
    return copy_with(instance, {"instance_id": placement_id, "placement": placement})


def _list_evicted(state: State, former_ids: Iterable[str]) -> list[str]:
    tombstones = ((instance_id, state.endings.get(instance_id)) for instance_id in former_ids)
    return [instance_id for instance_id, ending in tombstones if ending and ending.reason is DeleteReason.EVICTED]


class InstanceHandlers:
    """Handlers that change instances by submitting commands to the master."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    def _respond[ItemT: rpc.Outcome](self, item: ItemT, result: CommandResult) -> rpc.ItemResult[ItemT]:
        item["changed"] = result.changed
        item["replicated"] = result.replicated
        return {"revision": self._node.state.index, "item": item}

    async def submit(self, command: Command, params: rpc.CommandMetadata) -> CommandResult:
        """Submit a command to the master and return its result. Raises ExoError if it refuses or does not respond."""
        origin = By(
            node=self._node.node_id,
            client=(params.get("client") or "unknown")[:64],
            user=(params.get("user") or "")[:64] or None,
        )
        is_recovery = isinstance(command, PromoteNode) and command.force
        if not is_recovery and (error := no_quorum_error(self._node)):
            raise error
        command_id = params.get("command_id") or random_id("x")
        result = await self._node.submit(Submission(command_id=command_id, by=origin, command=command))
        if result.status == "refused" and result.refusal is not None:
            raise rejection_to_error(result.refusal)
        if result.status == "unknown":
            master_address = master_link_item(self._node).get("master_address") or "address unknown"
            silence = f"no response from the master ({master_address})"
            error = no_master_error(self._node) or UnavailableError(silence, "exo node list", code="unknown")
            if not self._node.replica.cluster_id:  # No master can have received the command.
                raise error
            cause, newline, attempts = error.message.partition("\n")
            raise UnavailableError(
                f"{cause}: the command may still be applied{newline}{attempts}",
                *error.hints,
                code=error.code,
                details={**error.details, "command_id": command_id},
            )
        return result

    async def place(self, params: rpc.PlaceParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.Placement:
        """Run `place_model`, and emit the progress of its slow steps."""
        with emit_progress(emit):
            return await self.place_model(params)

    async def place_model(self, params: rpc.PlaceParams) -> rpc.Placement:
        """Place `model` and return the instance, with `changed` and the IDs of any `evicted` instances.

        A preset is resolved locally to its model and context size, so peers need not know it. A request's keep-alive
        also updates an existing instance.
        """
        resolver = PlacementResolver(self._node)
        try:
            return await self._place_resolved(await resolver.resolve_place(params), params)
        except ExoError as error:
            if resolver.view and resolver.view.replica.status == "unloaded":
                name = quote(resolver.view.served_card.model_id)
                error.hints = (*error.hints, Hint(f"exo delete {name}", "forgets its path and options"))
            raise

    async def _place_resolved(self, resolved: ResolvedPlacement, params: rpc.PlaceParams) -> rpc.Placement:
        def list_existing() -> list[Instance]:
            return [] if resolved.command.new else matching_instances(self._node.state, resolved.command)[:1]

        existing = next(iter(list_existing()), None)
        is_path = resolved.name.startswith("/")
        if existing and is_path:  # Two different paths can yield the same model name.
            try:
                await trio.to_thread.run_sync(check_same_files, resolved.command.model_card, existing)
            except ConflictError:
                if existing.instance_id not in self._node.leftover_ids:
                    raise
                await self._unload_leftover(existing)
        elif existing and existing.instance_id in self._node.leftover_ids and not params.get("dry_run"):
            await self.take_leftover(existing, resolved.params)
        if params.get("dry_run") and params.get("all"):
            return await self._list_candidates(resolved)
        if params.get("dry_run"):
            command = await plan_in_thread(self._node, select_context, resolved.command)
            item = await plan_in_thread(self._node, plan_item, resolved, command)
            return {"revision": self._node.state.index, "item": {**item, **resolved.notes}}

        if await wait_for_reloads(self._node, list_existing):
            return await self.place_model(params)  # The files may have changed again.
        try:
            item = await self._create(resolved)
        except InfeasibleError as error:
            is_blocked = "in_use" in error.details
            if is_blocked and resolved.command.takes_turns:
                raise
            # The model may also fit beside the busy instances, as in a smaller format.
            beside = resolved.request.amend(evict=False)
            if is_blocked and await plan_in_thread(self._node, plan_request, beside) is not None:
                # The retry is a different command, so it must not reuse the idempotency key.
                return await self.place_model({**params, "evict": False, "command_id": None})
            raise await plan_in_thread(self._node, _explain_refusal, resolved, error) from None
        return {"revision": self._node.state.index, "item": {**item, **resolved.notes}}

    async def take_leftover(self, instance: Instance, options: Mapping[str, object]) -> None:
        """Reuse an instance that a finished command has left if these options would load the same. Else unload it."""
        if suits_request(self._node.state, instance, options):
            self._node.leftover_ids.discard(instance.instance_id)
        else:
            await self._unload_leftover(instance)

    async def _unload_leftover(self, instance: Instance) -> None:
        """End a leftover. Only the owner's options outlast it."""
        self._node.leftover_ids.discard(instance.instance_id)
        view = replica_of(self._node.state, instance)
        command = DeleteInstance(instance_id=instance.instance_id, unload=bool(view and view.is_declared))
        await self.wait_applied(await self.submit(command, {}))

    async def _list_candidates(self, resolved: ResolvedPlacement) -> rpc.Placement:
        revision = self._node.state.index
        options = await plan_in_thread(self._node, list_plan_options, resolved.request)
        items = [cast("rpc.PlanOption", option.model_dump(mode="json")) for option in options]
        if unmeasured := resolved.notes.get("unmeasured_nodes"):
            return {"revision": revision, "items": items, "unmeasured_nodes": unmeasured}
        return {"revision": revision, "items": items}

    async def _create(self, resolved: ResolvedPlacement) -> rpc.Instance:
        """Submit a placement, and describe the instance that it creates or reuses.

        A reused instance gets the requested keep-alive time. A new instance is recorded under its preset, if any.
        """
        node = self._node
        params = resolved.params
        # Complete the command: add the hashes of local model files, and then choose a context length if it has none.
        command_with_digests = await self._add_digests_if_needed(resolved.command)
        command = await plan_in_thread(node, select_context, command_with_digests)
        # The response needs these facts as they are before the placement changes the state.
        missing_memory_bytes = await plan_in_thread(node, _predict_shortfall, command)
        evictable_ids = list(node.state.instances) if command.evict else []
        before = node.state.copy()
        storage_warning = await trio.to_thread.run_sync(node.store.describe_download_fallback, command.model_card)

        # If the chosen context length no longer fits, the fallback command lets the master choose one.
        result = await self._submit_placement(command, params, fallback=command_with_digests)
        item, instance = await self._describe_result(before, command, result)
        if preset := resolved.preset:
            item["preset"] = preset.name
        if item["changed"] != "created":
            if resolved.states_keep_alive and not command.is_declaring:
                keep = SetKeepAlive(instance_id=instance.instance_id, keep_alive_seconds=command.keep_alive_seconds)
                result = await self.submit(keep, {"client": params.get("client"), "user": params.get("user")})
                item |= {"keep_alive_seconds": command.keep_alive_seconds, "changed": result.changed}
            return item

        if preset:
            await trio.to_thread.run_sync(node.store.presets.record_placement, preset.name, instance.placement_id)
        if storage_warning and instance.shard_on_node(node.node_id):
            item["storage_warning"] = storage_warning
        await plan_in_thread(node, _add_gpu_advice_to_item, resolved.request, instance, item)
        if missing_memory_bytes:
            item["missing_bytes"] = missing_memory_bytes
        if evicted_ids := _list_evicted(node.state, evictable_ids):
            item["evicted"] = evicted_ids
        return item

    async def _describe_result(
        self, before: State, command: PlaceInstance, result: CommandResult
    ) -> tuple[rpc.Instance, Instance]:
        """Return the item and instance of a placement. If a rollout has yet to create that, it is only planned."""
        state = self._node.state
        if result.changed == "created" or not command.is_declaring or state.index < (result.index or 0):
            instance = self._get_placed_instance(result)
            item = describe_instance(state, instance)
            item |= {"changed": result.changed, "replicated": result.replicated}
            return item, instance
        edit = edit_declaration(before, command)
        replaced_ids = [each.instance_id for each in list_replaced(before, edit)]
        is_added = find_replica(before, edit.replica.placement_id) is None
        replica_id = derive_instance_id(result.command_id) if is_added else edit.replica.placement_id
        latest = (placement_status(state, key).latest_instance for key in (replica_id, result.subject or ""))
        if placed := next(filter(None, latest), None):
            instance, item = placed, describe_instance(state, placed)
        else:
            instance = await trio.to_thread.run_sync(_plan_successor, before, command, replica_id)
            item = describe_instance(before, instance)
            item |= {"status": "planned", "progress": "waiting for the rollout", "replaced": replaced_ids}
        revision = get_declaration(state, instance.served_card.model_id).revision
        is_changed = revision.declaration_id == name_declaration(state, result.command_id)
        item |= {"changed": "changed" if is_changed else "unchanged", "replicated": result.replicated}
        if replaced_ids and instance.instance_id not in before.instances:
            item |= {"changed": "created", "replaced": replaced_ids}
        return item, instance

    async def _add_digests_if_needed(self, command: PlaceInstance) -> PlaceInstance:
        """Hash the files of the command's local models, and return it with the digests by which peers fetch them."""
        unhashed_cards = cards_without_digest(command)
        if not unhashed_cards:
            return command
        # Other nodes can join at any time if this node has a cluster secret.
        may_have_peers = len(self._node.state.nodes) > 1 or self._node.has_cluster_secret
        if not may_have_peers:
            return command
        if find_existing_instance(self._node.state, command):  # Nothing new will be placed.
            return command

        async def add_digests() -> PlaceInstance:
            hashed_cards = {key: await self._node.store.add_digest(card) for key, card in unhashed_cards.items()}
            return command.model_copy(update=hashed_cards)

        with trio.move_on_after(_QUICK_HASH_SECONDS):
            return await add_digests()
        # Do not make the client wait for the hashes of a model that does not fit anyway.
        state = without_replaced(self._node.state.copy(), command)
        _, plan = await trio.to_thread.run_sync(plan_with_evictions, state, command)
        if isinstance(plan, Rejection):
            raise rejection_to_error(plan)
        return await add_digests()

    async def _submit_placement(
        self, command: PlaceInstance, params: rpc.PlaceParams, *, fallback: PlaceInstance
    ) -> CommandResult:
        """Submit `command`, which is `fallback` with any default context filled in, and wait until it is applied."""
        try:
            result = await self.submit(command, params)
        except InfeasibleError as error:
            if command is fallback or (command.takes_turns and "in_use" in error.details):
                raise
            # Memory was taken after the default context was chosen, so let the master choose a shorter one.
            retry_params: rpc.PlaceParams = {**params, "command_id": None}
            result = await self.submit(fallback, retry_params)
        await self.wait_applied(result)
        return result

    async def wait_applied(self, result: CommandResult) -> None:
        """Wait up to 5 seconds for the local state to reach a command's commit index."""
        with trio.move_on_after(5.0):
            while self._node.state.index < (result.index or 0):
                await self._node.wait_changed(0.5)

    def _get_placed_instance(self, result: CommandResult) -> Instance:
        """Return the instance that a command placed, or raise why this node's state lacks it."""
        state = self._node.state
        instance_id = result.subject or ""
        if (instance := placement_status(state, instance_id).latest_instance) is not None:
            return instance
        if state.index < (result.index or 0):
            lag_reason = "this node has not replicated it yet"
            if write_error := self._node.log_write_error:
                lag_reason += f": it cannot write its log ({write_error})"
            raise UnavailableError(f"instance {instance_id} was placed, but {lag_reason}", "exo status", code="behind")
        raise BadStateError(f"instance {instance_id} was placed but has already been deleted", "exo runners")

    async def delete(self, params: rpc.InstanceParams, _emit: object) -> rpc.ItemResult[rpc.Instance]:
        """Delete `instance_id`, or every replica of a model, and return an instance with status `deleting`."""
        state = self._node.state
        query = await expand_alias(self._node, params.get("instance_id") or "")
        if preset := await find_preset(self._node, query):
            query = await self._find_preset_instance(preset)
        is_unload = bool(params.get("unload"))
        items = [*instance_items(state), *deleting_instance_items(state)]
        replica_ids = select_model_replicas(state, query, skips_adopted=is_unload)
        selector = next(iter(replica_ids), query)
        try:
            item = resolve_instance(selector, state, items)
        except NotFoundError:
            if (absent := find_absent_replica(state, selector)) is None:
                raise
            item = {"instance_id": absent.placement_id, "model": absent.spec.model_id}
        if other_ids := [each.instance_id for each in instances_of(state, replica_ids[1:])]:
            item = {**item, "other_instances": other_ids}
        command = DeleteInstance(
            instance_id=item["instance_id"],
            unload=is_unload,
            cancel=bool(params.get("cancel")),
            drain=bool(params.get("drain")),
            all_replicas=bool(replica_ids),
            batch_id=params.get("batch_id"),
        )
        return self._respond({**item, "status": "deleting"}, await self.submit(command, params))

    async def forget_model(self, name: str) -> None:
        """Delete the declaration of an unloaded model whose files this node has removed, if it used those files."""
        view = find_absent_replica(self._node.state, name)
        if view is None or model_placements(self._node.state, view.spec.model_id):
            return
        last = view.replica.last_instance
        if self._node.node_id in {*(last.node_ids if last else ()), view.served_card.origin}:
            command = DeleteInstance(instance_id=view.placement_id, all_replicas=True)
            with suppress(ExoError):  # The removal has succeeded, even without a master.
                await self.submit(command, {"client": "exo models rm"})

    async def _find_preset_instance(self, preset: Preset) -> str:
        """Return the ID of the instance that was created by placing `preset`, rather than by placing its base model.

        Raises NotFoundError if there is no such instance, and UsageError if there are several.
        """
        placement_ids = await trio.to_thread.run_sync(self._node.store.presets.placement_ids, preset.name)
        state = self._node.state
        ids = {view.placement_id: view.placement_id for view in absent_replicas(state)}
        ids |= {instance.placement_id: instance.instance_id for instance in desired_instances(state)}
        own_items: list[rpc.Instance] = [
            {"instance_id": instance_id, "preset": preset.name}
            for key, instance_id in ids.items()
            if key in placement_ids
        ]
        if own_items:  # Every item matches the name. `resolve_item` is called only to raise if there are several.
            item = resolve_item(preset.name, own_items, ("instance_id", "preset"), "instance", "exo runners")
            return item["instance_id"]
        base_model_instance_ids = [
            ids[each.placement_id] for each in iter_replicas(state) if runs_model(each, preset.served_model, is_name_of)
        ]
        raise NotFoundError(
            f"{preset.name} is a preset for {preset.model} and has no instance of its own",
            Hint(f"exo models rm {quote(preset.name)}", "deletes the preset"),
            *(
                Hint(f"exo delete {instance_id}", "deletes the base model's replica")
                for instance_id in base_model_instance_ids
            ),
        )

    async def set_keep_alive(self, params: rpc.InstanceParams, _emit: object) -> rpc.ItemResult[rpc.Instance]:
        """Set the idle timeout of `instance_id` to `keep_alive_seconds` (0: none) and return the instance."""
        query = params.get("instance_id") or ""
        seconds = params.get("keep_alive_seconds")
        item = resolve_item(query, instance_items(self._node.state), ("instance_id",), "instance", "exo runners")
        command = SetKeepAlive.model_validate(
            {"instance_id": item["instance_id"], "keep_alive_seconds": seconds or None}
        )
        result = await self.submit(command, params)
        return self._respond({**item, "keep_alive_seconds": command.keep_alive_seconds}, result)

    async def forget_runner(self, params: rpc.InstanceParams, _emit: object) -> rpc.ItemResult[rpc.Runner]:
        """Remove `runner_id` from the state and return its last known item."""
        # The user may also select the runner by its instance, node or model, so expand model aliases and presets.
        query = await resolve_model_name(self._node, params.get("runner_id") or "")
        items = runner_items(self._node.state)
        # With this `identity`, `match_runners` raises an error unless exactly one runner matches.
        [item] = match_runners(query, self._node.state, items, identity="runner_id")
        result = await self.submit(ForgetRunner(runner_id=item["runner_id"]), params)
        return self._respond(item, result)

    async def restart(self, params: rpc.InstanceParams, _emit: object) -> rpc.ItemResult[rpc.Instance | rpc.Runner]:
        """Restart the instance selected by `instance_id` or `runner_id`; return it or one of its runners."""
        query = await resolve_model_name(self._node, params.get("instance_id") or params.get("runner_id") or "")
        items = [item for item in runner_items(self._node.state) if item["model"] is not None]  # Skip orphaned runners.
        item: rpc.Instance | rpc.Runner
        try:
            keys = ("runner_id", "instance_id")
            # With this `identity`, several runners of one instance count as a single match.
            item = resolve_item(query, items, keys, kind="runner", hint="exo runners", identity="instance_id")
        except NotFoundError:  # The query may instead name a model or a node.
            item = resolve_instance_or_host(query, self._node.state)
        result = await self.submit(RestartInstance(instance_id=item["instance_id"]), params)
        return self._respond(item, result)
