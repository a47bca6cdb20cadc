"""Turn the parameters of a `place` request into a command: resolve its names, read its files and choose its engine."""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Concatenate, NamedTuple, cast

import trio
from pydantic import ValidationError

from exo_cli.engine.core.adoption import ForeignServer
from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.desired_state import ReplicaView, list_model_instances, placement_status
from exo_cli.engine.core.diagnostics import NODE_LOST
from exo_cli.engine.core.engines import ADOPTED, ENGINES, engine_name, engine_profile
from exo_cli.engine.core.errors import (
    AuthError,
    ConflictError,
    ExoError,
    NotFoundError,
    Rejection,
    UnavailableError,
    UsageError,
)
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.instance import Draft, Instance
from exo_cli.engine.core.model_spec import OPTION_KEYS, ModelSpec
from exo_cli.engine.core.models.architectures import needs_split_check
from exo_cli.engine.core.models.gguf_mlx import describe_conversion_loss
from exo_cli.engine.core.placement import Plan, format_place_command
from exo_cli.engine.core.placement.command_line import format_model_argument, place_params
from exo_cli.engine.core.placement.engines import AUTO, runs_on
from exo_cli.engine.core.placement.evictions import choose_plan_with_evictions
from exo_cli.engine.core.placement.score import reads_gguf_natively
from exo_cli.engine.core.placement_options import (
    DRAFT_KEYWORDS,
    PlacementOptions,
    PresetOptions,
    option_values,
    options_of,
)
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import PlaceInstance, ReloadInstance
from exo_cli.engine.core.scheduler.edits import list_reset_keys
from exo_cli.engine.core.scheduler.hosts import name_absent_nodes, without_retired_nodes
from exo_cli.engine.core.scheduler.instances import find_existing_instance, plan_with_evictions
from exo_cli.engine.core.scheduler.model_specs import load_command, replacement_command, restore_command, spec_command
from exo_cli.engine.core.scheduler.placement_policy import ModelFormat
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest, Variant, choose_variant, plan_request
from exo_cli.engine.core.scheduler.tuning import apply_race, apply_tuning
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY
from exo_cli.engine.rpc.catalog_names import (
    ResolvedName,
    add_related_formats,
    find_entry,
    require_stored,
    resolve_catalog_name,
    without_other_models,
)
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.adapters import resolve_adapter
from exo_cli.engine.rpc.handlers.hosted_models import choose_server
from exo_cli.engine.rpc.handlers.presets import warning_field
from exo_cli.engine.rpc.handlers.speed import WAIT_SECONDS, SpeedHandlers, list_unmeasured_nodes
from exo_cli.engine.rpc.names import (
    find_declared,
    find_named_replica,
    find_preset,
    resolve_model_name,
    resolve_model_source,
    resolve_node,
)
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.store.catalogue import resolve_short_name
from exo_cli.engine.store.ollama_files import check_gguf_format
from exo_cli.engine.store.presets import Preset
from exo_cli.engine.store.progress import run_with_progress
from exo_cli.engine.store.stamps import find_source, stamp_card
from exo_cli.engine.system.hardware import supports_architecture
from exo_cli.engine.system.remote_server import RemoteServer
from exo_cli.engine.system.software.engine_plugins import check_engine_argument, is_disabled

_MAX_STAND_IN_CONTEXT = 1 << 17
_OPTIONS = options_of(PlacementOptions)
_PARAM_FLAGS = {"planned_at": "--plan"} | {key: option.flag for key, option in _OPTIONS.items()}


def build_place_command(
    params: Mapping[str, Any],
    card: ModelCard,
    engine: str,
    nodes: list[rpc.Node],
    keep_alive_seconds: int | None = None,
    strategy: str | None = AUTO_STRATEGY,
) -> PlaceInstance:
    """Build a placement command from RPC params, resolving node names to IDs.

    `keep_alive_seconds` and `strategy` apply if params omit them. The caller resolves the draft and adapter.

    Raises:
        UsageError: an option is invalid; the message names its flag.
        ConflictError: a node in a saved plan no longer exists.
    """
    defaults = {key: option.default for key, option in _OPTIONS.items()}
    defaults |= {"keep_alive_seconds": keep_alive_seconds, "strategy": strategy}
    given = {key: params[key] for key in _PARAM_FLAGS if params.get(key) is not None}
    fields = defaults | given
    fields["keep_alive_seconds"] = fields["keep_alive_seconds"] or None  # 0 means no idle timeout.
    node_names = fields.get("nodes")
    if isinstance(node_names, list):
        flag = "--layers" if fields["layers"] is not None else "--nodes"
        resolve_id = partial(_resolve_node_id, nodes=nodes, flag=flag, saved_plan_revision=fields.get("planned_at"))
        fields["nodes"] = [resolve_id(str(name)) for name in cast("list[object]", node_names)]
    context = fields.get("context_tokens")
    if isinstance(context, int) and context > card.context_length:
        raise UsageError(
            f"--context: {card.model_id} supports at most {card.context_length} tokens, got {context}",
            "exo place --help",
            details={"context_length": card.context_length},
        )
    try:
        unresolved = {"draft": None, "adapter": None}
        return PlaceInstance.model_validate({**fields, "model_card": card, "engine": engine, **unresolved})
    except ValidationError as error:
        problem = error.errors()[0]
        field = str(problem["loc"][0])
        flag = _PARAM_FLAGS.get(field, field)
        reason = problem["msg"].removeprefix("Value error, ")
        raise UsageError(f"{flag}: {reason} (got {problem['input']!a:.60})", "exo place --help") from None


def check_same_files(card: ModelCard, existing: Instance | ModelSpec) -> None:
    """Raise ConflictError if `existing` has the same model name as `card`, but was placed from another local path.

    A local model is named after the last component of its path, so two paths can collide.
    """
    placed_card = existing.served_card if card.lora else existing.model_card
    if not card.path or not placed_card.path:
        return  # Only local models have a path.
    if card.origin != placed_card.origin:
        return  # The paths are on different nodes, so they cannot be compared.
    with suppress(OSError):  # A path that cannot be read proves no conflict.
        if not Path(card.path).samefile(placed_card.path):
            raise ConflictError(
                f"a model named {card.model_id} is already placed from {placed_card.path}",
                Hint(f"exo models import {quote(card.path)} NAME", "to run both"),
                Hint(f"exo delete {quote(existing.served_card.model_id)}", "to delete the other one instead"),
            )


def _resolve_node_id(name: str, nodes: list[rpc.Node], *, flag: str, saved_plan_revision: object) -> str:
    """Return a named node's ID. Failure is a ConflictError for a saved plan, else a UsageError that names `flag`."""
    try:
        return resolve_node(name, nodes)["node_id"]
    except ExoError as error:
        if saved_plan_revision is not None:
            reason = f"the plan from revision {saved_plan_revision} is stale: {error.message}"
            raise ConflictError(reason, *error.hints) from None
        is_ambiguous = isinstance(error, UsageError)  # Otherwise no node has the name, and the default code applies.
        raise UsageError(f"{flag}: {error.message}", *error.hints, code=error.code if is_ambiguous else None) from None


async def plan_in_thread[**P, T](
    node: RpcContext, plan: Callable[Concatenate[State, P], T], *args: P.args, **kwargs: P.kwargs
) -> T:
    """Call `plan` on a copy of the state. A search for alternatives can take seconds, and must not delay heartbeats."""
    return await trio.to_thread.run_sync(partial(plan, node.state.copy(), *args, **kwargs))


class ResolvedPlacement(NamedTuple):
    """A `place` request, and the `command` for the engine and format that were chosen for it.

    The first of the request's formats is the chosen one. `params` include those of the `preset`, and `notes` are for
    the response.
    """

    name: str
    request: PlacementRequest
    command: PlaceInstance
    params: rpc.PlaceParams
    notes: rpc.PlacementNotes
    preset: Preset | None = None
    states_keep_alive: bool = False


def _choose_variant(state: State, request: PlacementRequest) -> Variant:
    if request.command.takes_turns:  # It waits until the other models are gone.
        state = without_other_models(state, [request.command.model_card.model_id])
    return choose_variant(state, request)


def _find_better_format(state: State, resolved: ResolvedPlacement) -> str | None:
    """Return the ID of another format that fits if the chosen one does not, else None.

    The choice used the catalog's size estimates, which the real files may exceed.
    """
    request = resolved.request
    if len(request.formats) == 1:
        return None
    if find_existing_instance(state, resolved.command):
        return None  # The chosen format is already placed.
    if request.command.takes_turns:  # Judge the fit as it will be once the other models are evicted.
        state = without_other_models(state, [resolved.command.model_card.model_id])
    chosen_only = replace(request, formats=request.formats[:1])
    if plan_request(state, chosen_only):
        return None  # The chosen format fits.
    plan = plan_request(state, request)
    return plan.problem.card.model_id if plan else None


def _describe_conversion(state: State, resolved: ResolvedPlacement) -> str | None:
    """Return a warning if the mlx engine would requantize much of a GGUF file, or only stands in for llama.cpp."""
    command = resolved.command
    model = resolved.request.formats[0]
    if not engine_profile(command.engine).converts_gguf or not model.headers:
        return None
    _, plan = choose_plan_with_evictions(state, command)
    is_native = isinstance(plan, Plan) and reads_gguf_natively(plan)
    if loss := describe_conversion_loss(model.card.model_id, model.headers, native=is_native):
        return loss
    has_llamacpp = any(runs_on("llamacpp", node.facts) for node in state.nodes.values())
    if is_native and model.unproven_on_mlx and not has_llamacpp and resolved.request.command.engine == AUTO:
        return (
            f"{model.card.model_id} has layers ({model.unproven_on_mlx}) that llama.cpp may run faster; "
            "to use it, run exo engine install and restart the node"
        )
    return None


def _describe_projector_cost(state: State, resolved: ResolvedPlacement) -> str | None:
    """Return a note if a GGUF vision model would run faster without image input, else None.

    The model's image projector requires llama.cpp. For text alone, the mlx engine's faster CPU kernels may be usable.
    """
    request = resolved.request
    card = resolved.command.model_card
    has_unrequested_projector = card.projector_bytes and request.capability != "vision"
    if resolved.command.engine != "llamacpp" or not has_unrequested_projector:
        return None
    # Choose the engine again, as if the file had no projector. A card without capabilities is a text-only model.
    chosen_format = request.formats[0]  # Any further formats are only alternatives.
    text_only_card = chosen_format.card.model_copy(update={"projector_bytes": None, "capabilities": None})
    text_only_request = replace(request, formats=[replace(chosen_format, card=text_only_card)])
    command = _choose_variant(state, text_only_request).command
    if not engine_profile(command.engine).converts_gguf:
        return None
    _, plan = choose_plan_with_evictions(state, command)
    if not isinstance(plan, Plan) or not reads_gguf_natively(plan):
        return None
    faster = format_place_command(command, names_engine=True)  # The command line includes `--engine mlx`.
    return f"{card.model_id} runs on llama.cpp to read images; for text alone, this is usually faster: {faster}"


def _is_adoption(params: rpc.PlaceParams) -> bool:
    return engine_name(params.get("engine") or AUTO) == ADOPTED


def _leaves_engine_open(spec: ModelSpec) -> bool:
    """Return whether a spec has a hosted server only by default. That may be gone, or not suit other options."""
    return spec.model_card.server is not None and "engine" not in spec.stated


def _recall_command(state: State, view: ReplicaView) -> PlaceInstance:
    """Return the command with the options of a replica's instance, or if it has none, of its spec."""
    instance = placement_status(state, view.placement_id).latest_instance
    return restore_command(state, instance) if instance else load_command(state, view)


class PlacementResolver:
    """Resolves requests on the node that takes them."""

    def __init__(self, node: RpcContext, remote_cards: Collection[ModelCard] = ()) -> None:
        self._node = node
        self.view: ReplicaView | None = None
        """The replica whose options a request uses."""
        self._remote_cards = {format_model_argument(card): card for card in remote_cards}
        """Its models whose files are on another node, by name."""
        self._default_strategy: str | None = AUTO_STRATEGY

    async def resolve(self, params: rpc.PlaceParams) -> ResolvedPlacement:
        """Turn `params` into a command that declares nothing. Raises ExoError if a model cannot be loaded."""
        if _is_adoption(params):
            return await self._resolve_adopted(resolve_short_name(params.get("model") or ""), params)
        name, preset, params = await self._expand_preset(params)
        states_keep_alive = "keep_alive_seconds" in params
        if params.get("again"):
            self.view = find_named_replica(self._node.state, preset.served_model if preset else name)
        remembered = dict[str, object]()
        if self.view:
            replica_command = _recall_command(self._node.state, self.view)
            remembered |= {key: getattr(replica_command, key) for key in ("dropped_drafts", "has_float32_cache")}
            remembered["replica_id"] = None if params.get("new") else self.view.placement_id
            self._inherit_default_strategy(replica_command)
            name, params = await self._restore(self.view, replica_command, params)
        resolved = await self._resolve_with_notes(name, params)
        command = resolved.command.model_copy(update=remembered)
        return resolved._replace(command=command, preset=preset, states_keep_alive=states_keep_alive)

    async def resolve_place(self, params: rpc.PlaceParams) -> ResolvedPlacement:
        """Like `resolve`, but the owner's request edits the model's declaration, and so has its other options too."""
        is_temporary = params.get("new") and params.get("reschedule") is False  # An extra replica, as of a batch.
        if params.get("again") or is_temporary or _is_adoption(params):
            return await self.resolve(params)
        name, preset, params = await self._expand_preset(params)
        declared = await self._find_declared(name, params)
        self._inherit_default_strategy(declared)
        name, params, stated = self._keep_declared_options(declared, name, params)
        resolved = await self._resolve_with_notes(name, params)
        served_card = resolved.command.served_card
        edit: dict[str, object] = {"source": Source.OWNER, "stated": stated}
        if declared and declared.model_id != served_card.model_id:
            edit["other_format"] = declared.model_id
        elif declared:
            await trio.to_thread.run_sync(check_same_files, served_card, declared)
        return resolved._replace(command=resolved.command.model_copy(update=edit), preset=preset)

    async def resolve_table(self, params: rpc.PlaceParams) -> ResolvedPlacement:
        """Like `resolve`, for a table of a placement file, which replaces the model's declaration."""
        name, _, expanded = await self._expand_preset(params)
        self._inherit_default_strategy(await self._find_declared(name, expanded))
        return await self.resolve(params)

    def _inherit_default_strategy(self, previous: ModelSpec | PlaceInstance | None) -> None:
        """Keep what was declared or placed without a strategy a pipeline, unless the request names one."""
        if previous and previous.strategy is None:
            self._default_strategy = None

    async def _expand_preset(self, params: rpc.PlaceParams) -> tuple[str, Preset | None, rpc.PlaceParams]:
        """Return the name of the model, any preset that stands for it, and `params` with that preset's options."""
        name = await resolve_model_source(self._node, params.get("model") or "")
        if preset := await find_preset(self._node, name):
            return preset.model, preset, cast("rpc.PlaceParams", {**option_values(preset, PresetOptions), **params})
        return name, None, params

    async def _resolve_with_notes(self, name: str, params: rpc.PlaceParams) -> ResolvedPlacement:
        """Resolve a model for a hosted server, or else for exo's own engines."""
        if choice := await choose_server(self._node, name, params):
            request = await self._build_request(ModelFormat(choice.card), None, choice.engine, choice.params)
            return ResolvedPlacement(name, request, request.command, choice.params, {})
        return await self.resolve_native(name, params)

    async def resolve_native(self, name: str, params: rpc.PlaceParams) -> ResolvedPlacement:
        """Resolve a model with any tuned options, and note what the user should know about the choices."""
        if params.get("stored_only") and not self.view:
            name = await require_stored(self._node, name)
        resolved = await self._resolve_with_speeds(name, params)
        if warning := await plan_in_thread(self._node, _describe_conversion, resolved):
            resolved.notes["conversion_warning"] = warning
        if projector_note := await plan_in_thread(self._node, _describe_projector_cost, resolved):
            earlier_note = resolved.notes.get("format_note")
            resolved.notes["format_note"] = f"{earlier_note}; {projector_note}" if earlier_note else projector_note
        moved_command, race_note = await plan_in_thread(self._node, apply_race, resolved.command)
        tuned_command, options_note = await plan_in_thread(self._node, apply_tuning, moved_command)
        if tuning_note := "; ".join(filter(None, (race_note, options_note))):
            resolved.notes["tuning_note"] = tuning_note
        if self.view and self.view.is_declared and not find_existing_instance(self._node.state, tuned_command):
            options = format_place_command(load_command(self._node.state, self.view))
            resolved.notes["format_note"] = f"using the declared options: {options}"
        return resolved._replace(command=tuned_command)

    async def _find_declared(self, name: str, params: rpc.PlaceParams) -> ModelSpec | None:
        """Return the first spec of the model that a name and any adapter stand for, if the owner has declared it."""
        state = self._node.state
        served_name = await resolve_model_name(self._node, params.get("adapter") or name)
        declaration = find_declared(state, served_name)
        if declaration is None and served_name.startswith("/"):  # Other files may have the name that these would get.
            card = await self._resolve_card(served_name, self._node.engine_name(params.get("engine")))
            declaration = state.declarations.get(card.model_id)
        return next(iter(declaration.revision.specs), None) if declaration else None

    def _keep_declared_options(
        self, spec: ModelSpec | None, name: str, params: rpc.PlaceParams
    ) -> tuple[str, rpc.PlaceParams, tuple[str, ...]]:
        """Return the model's name and `params` completed by its declared `spec`, and the options that were given."""
        given: dict[str, Any] = {key: value for key, value in params.items() if value is not None}
        kept = dict[str, Any]()
        if spec:
            default_keys = {*OPTION_KEYS}.intersection(params.get("defaults", ()))
            given = {key: value for key, value in given.items() if key not in default_keys}
            command = spec_command(self._node.state, without_retired_nodes(self._node.state, spec))
            kept = place_params(command) | {"new": False, "keep_alive_seconds": spec.keep_alive_seconds or 0}
            member_ids = [node_id for node_id in command.nodes if node_id in self._node.state.nodes]
            kept["nodes"] = member_ids if member_ids and not command.layers else list(command.nodes)
            reset_keys = list_reset_keys(given, given.get("engine", AUTO))
            kept = {key: value for key, value in kept.items() if key not in reset_keys}
            self._add_remote_cards(spec)
            if _leaves_engine_open(spec):
                del kept["engine"]
            has_same_engine = given.get("engine", spec.engine) == spec.engine
            if has_same_engine and not name.startswith("/") and not spec.model_card.server:
                name = format_model_argument(spec.model_card)
        stated = tuple(key for key in OPTION_KEYS if key in given)
        return name, cast("rpc.PlaceParams", kept | given), stated

    def _add_remote_cards(self, spec: ModelSpec) -> None:
        for card in spec.cards:
            if card.origin not in {None, self._node.node_id}:
                self._remote_cards[format_model_argument(card)] = card

    async def _restore(
        self, view: ReplicaView, command: PlaceInstance, params: rpc.PlaceParams
    ) -> tuple[str, rpc.PlaceParams]:
        """Return the model's name, and a request's `params` completed by the `command` of its replica."""
        state = self._node.state
        options: dict[str, Any] = place_params(command)
        options |= {"nodes": list(command.nodes), "keep_alive_seconds": command.keep_alive_seconds or 0}
        if _leaves_engine_open(view.spec) and command.model_card.server:
            del options["engine"]
        merged: dict[str, Any] = options | {key: value for key, value in params.items() if value is not None}
        if command.context_tokens:  # A request's context is only a minimum.
            merged["context_tokens"] = max(merged["context_tokens"], command.context_tokens)
        absent_ids = [node_id for node_id in command.nodes if node_id not in state.nodes]
        if not command.layers:  # As in rescheduling, some of the candidate nodes may be away.
            merged["nodes"] = [node for node in merged["nodes"] if node not in absent_ids] or merged["nodes"]
        if view.replica.status == "placed":  # A client must not be able to pin a second copy.
            merged["pin"] = None
        elif absent_ids and absent_ids[0] in merged["nodes"]:
            host = self._node.discovery.known_peers.lost_names.get(absent_ids[0], absent_ids[0])
            message = f"{view.served_card.model_id} was placed on {host}, which is not in contact"
            raise UnavailableError(message, NODE_LOST.fill(host=host).remedy)
        if merged.get("context_tokens") != command.context_tokens:
            merged["force"] = params.get("force")
        self._add_remote_cards(view.spec)
        name = await resolve_model_source(self._node, format_model_argument(command.model_card))
        return name, cast("rpc.PlaceParams", merged)

    async def resolve_reload(self, instance: Instance, changed: Collection[ModelCard]) -> ReloadInstance:
        """Read an instance's `changed` models again, and check them as `place` does. Raises ExoError."""
        node = self._node
        params = place_params(replacement_command(node.state, instance)) | {"context_tokens": None}
        params["force"] = True  # The old instance still holds the memory. The master checks the fit.
        cards = {"model": instance.model_card, "adapter": instance.adapter, "draft": instance.draft}
        for key, card in cards.items():
            if not isinstance(card, ModelCard):
                continue
            if card in changed and (source := await trio.to_thread.run_sync(find_source, node.store.locations, card)):
                params[key], _ = source
            else:
                name = params[key] = format_model_argument(card)
                self._remote_cards[name] = card
        name = str(params["model"])
        command = (await self._resolve_files(name, cast("rpc.PlaceParams", params), typed_name=name)).command

        async def renew[T](old: T, new: T) -> T:
            if not isinstance(old, ModelCard) or not isinstance(new, ModelCard) or old not in changed:
                return old
            card = await node.store.add_digest(new) if len(node.state.nodes) > 1 else new
            return cast("T", card.model_copy(update={"model_id": old.model_id}))

        return ReloadInstance(
            instance_id=instance.instance_id,
            model_card=await renew(instance.model_card, command.model_card),
            adapter=await renew(instance.adapter, command.adapter),
            draft=await renew(instance.draft, command.draft),
            context_tokens=min(
                max(instance.context_tokens, command.context_tokens or 0), command.model_card.context_length
            ),
        )

    async def _resolve_adopted(self, name: str, params: rpc.PlaceParams) -> ResolvedPlacement:
        """Resolve a model that `exo adopt` has recorded on this node. It has its server's context, and stays placed."""
        server = await trio.to_thread.run_sync(RemoteServer.load, self._node.paths, params["engine"] or "")
        if preset := await find_preset(self._node, name):
            raise UsageError(f"{name} is a preset for {preset.model}", "exo adopt --help")
        adopted = ForeignServer(**server.traits, node_id=self._node.node_id, n_slots=server.n_slots)
        card = await self._resolve_card(name, ADOPTED)
        card = card.model_copy(update={"context_length": server.context_tokens, "server": adopted})
        adapter = await self._resolve_card(adapter_name, ADOPTED) if (adapter_name := params.get("adapter")) else None
        params = {"context_tokens": server.context_tokens, **params}
        request = await self._build_request(ModelFormat(card), adapter, server.engine, params)
        variant = choose_variant(self._node.state, request.amend(keep_alive_seconds=None))
        if variant.error:
            raise variant.error
        return ResolvedPlacement(name, request, variant.command, params, {})

    async def _resolve_with_speeds(self, name: str, params: rpc.PlaceParams) -> ResolvedPlacement:
        """Resolve a model, and measure the nodes whose unknown speed matters to its plan."""
        resolved = await self._resolve_model(name, params)
        lists_all_plans = bool(params.get("all"))  # A dry run can ask for every alternative plan.
        states_auto = params.get("strategy") == AUTO_STRATEGY
        ids_to_measure = await plan_in_thread(
            self._node, list_unmeasured_nodes, resolved.command, lists_all=lists_all_plans, states_auto=states_auto
        )
        if not ids_to_measure:
            return resolved
        revision = self._node.state.index
        measure = partial(SpeedHandlers(self._node).measure_nodes, ids_to_measure, WAIT_SECONDS)
        problems = await run_with_progress(measure, lambda: "measuring the speed of the nodes")
        if self._node.state.index != revision:  # New speeds may favor another engine or format.
            resolved = await self._resolve_model(name, params)
        if problems:
            resolved.notes["unmeasured_nodes"] = list(problems)
        return resolved

    async def _resolve_model(self, name: str, params: rpc.PlaceParams) -> ResolvedPlacement:
        """Choose MLX or GGUF by the catalog's size estimates, and read the files of that format.

        If the real files turn out not to fit in memory and the other format does, switch to the other format.
        """
        model_name, reason_for_format = await self._resolve_format(name, params)
        resolved = await self._resolve_files(model_name, params, typed_name=name)
        if better_model_name := await plan_in_thread(self._node, _find_better_format, resolved):
            return await self._switch_format(resolved, better_model_name, typed_name=name)
        if reason_for_format:
            resolved.notes["format_note"] = reason_for_format
        return resolved

    async def _switch_format(self, too_large: ResolvedPlacement, new_id: str, *, typed_name: str) -> ResolvedPlacement:
        """Resolve the model `new_id` in place of `too_large`, with a note that tells the user why.

        If the new model's files cannot be obtained, return `too_large` with its alternative formats removed.
        """
        try:
            resolved = await self._resolve_files(new_id, too_large.params, typed_name=typed_name)
        except AuthError, NotFoundError, UnavailableError:
            return too_large._replace(request=replace(too_large.request, formats=too_large.request.formats[:1]))
        old_id = too_large.command.model_card.model_id
        resolved.notes["format_note"] = f"{typed_name} is {new_id} here, because {old_id} does not fit"
        return resolved

    async def _resolve_files(self, name: str, params: rpc.PlaceParams, *, typed_name: str) -> ResolvedPlacement:
        """Read the files of the model `name`, choose an engine, and check that the engine can load them.

        `typed_name` is what the user asked for, which may be a catalog name that stands for several formats.
        """
        engine_or_auto = self._node.engine_name(params.get("engine"))
        resolve_card = partial(self._resolve_card, engine=engine_or_auto, context_tokens=params.get("context_tokens"))
        base_name, card, adapter = await resolve_adapter(self._node, name, params.get("adapter"), resolve_card)
        if adapter:
            for instance in list_model_instances(self._node.state, adapter.model_id):
                await trio.to_thread.run_sync(check_same_files, adapter, instance)
        model_format = await self._read_format(card, engine_or_auto)
        own_preset = Preset.of_model(card)
        if own_preset and own_preset.context_tokens and not params.get("context_tokens"):
            params = {**params, "context_tokens": min(own_preset.context_tokens, card.context_length)}
        await self._node.store.check_import(card)
        file_problem = warning_field(card)
        notes: rpc.PlacementNotes = {"warning": file_problem["warning"]} if file_problem else {}
        request = await self._build_request(model_format, adapter, engine_or_auto, params)
        if params.get("stored_only") and not self.view and (adapter or request.command.draft):
            for component in (card, adapter, request.command.draft):
                if isinstance(component, ModelCard) and component.commit:
                    await require_stored(self._node, component.model_id)

        best_engine = await plan_in_thread(self._node, _choose_variant, request)  # This resolves "auto".
        if best_engine.error:
            raise best_engine.error
        command = await self.check_models(best_engine.command)
        is_gguf = bool(model_format.headers)  # Headers are read only from GGUF files.
        if not is_gguf:  # The check may have replaced the card's estimated sizes with measured ones.
            model_format = replace(model_format, card=command.model_card)

        # Add the catalog's other formats and quantizations, as alternatives in case this model does not fit.
        request = await add_related_formats(self._node, typed_name, replace(request, formats=[model_format]))
        return ResolvedPlacement(base_name, request, command, params, notes)

    async def _build_request(
        self, model_format: ModelFormat, adapter: ModelCard | None, engine: str, params: rpc.PlaceParams
    ) -> PlacementRequest:
        """Build the request to place one format of a model, with its adapter and the draft model in `params`."""
        card = model_format.card
        keep_alive_seconds = None if params.get("pin") else self._node.options.keep_alive_seconds
        nodes = await self._list_members_and_lost_nodes(params)
        command = build_place_command(params, card, engine, nodes, keep_alive_seconds, self._default_strategy)
        draft = await self._resolve_draft(params.get("draft"), engine, target=card)
        draft_format = await self._read_format(draft, engine) if isinstance(draft, ModelCard) else None
        return PlacementRequest(
            command.model_copy(
                update={"draft": draft, "adapter": adapter, "takes_turns": bool(params.get("takes_turns"))}
            ),
            [model_format],
            draft_format,
            capability=params.get("capability"),
        )

    async def check_models(self, command: PlaceInstance) -> PlaceInstance:
        """Check that the mlx engine can load the model and its draft, and raise if it cannot.

        Some architectures also get a *split check*, which measures the model's sizes and finds where a pipeline can cut
        it. Return the command with those results. Nothing is checked if no instance would be created.
        """
        if engine_profile(command.engine).architectures != "decoder" or find_existing_instance(
            self._node.state, command
        ):
            return command
        _, plan = await plan_in_thread(self._node, plan_with_evictions, command)
        if isinstance(plan, Rejection) and not needs_split_check(command.model_card.family):
            return command  # The rejection is final, because only a split check could change the model's sizes.
        checked_card = await self._node.store.check_model(command.model_card)
        if isinstance(command.draft, ModelCard):
            await self._node.store.check_model(command.draft)
        return command.model_copy(update={"model_card": checked_card})

    async def _read_format(self, card: ModelCard, engine: str) -> ModelFormat:
        if card in self._remote_cards.values():  # It is already sized for its engine.
            return ModelFormat(card)
        headers = await self._node.store.gguf_headers(card)
        if engine == AUTO or engine_name(engine) in ENGINES:  # A plugin may run Ollama's own files.
            check_gguf_format(card, headers)
        return ModelFormat(card, headers, supports_architecture(card.family))

    async def _resolve_format(self, name: str, params: rpc.PlaceParams) -> ResolvedName:
        """Choose between the MLX and GGUF formats of a catalog name, by planning a placement of each.

        The name is returned as it is if the request has an adapter, or its engine does not need the GGUF file.
        """
        engine = self._node.engine_name(params.get("engine"))
        needs_gguf = engine_profile(engine, self._node.state.iter_facts()).needs_gguf
        if not (engine == AUTO or needs_gguf) or params.get("adapter") is not None:
            return ResolvedName(name)

        async def build_command(card: ModelCard) -> PlaceInstance:
            nodes = await self._list_members_and_lost_nodes(params)
            # Hide the context length from `build_place_command`, which would check it against the catalog's `card`.
            # The length is checked later, against the model's real files.
            command = build_place_command(
                {**params, "context_tokens": None}, card, engine, nodes, strategy=self._default_strategy
            )
            draft = await self._resolve_draft(params.get("draft"), engine, target=None)  # No main model is chosen yet.
            n_tokens = params.get("context_tokens")
            valid_context_tokens = n_tokens if n_tokens and n_tokens > 0 else None
            return command.model_copy(update={"draft": draft, "context_tokens": valid_context_tokens})

        return await resolve_catalog_name(self._node, name, build_command, can_wait=bool(params.get("takes_turns")))

    async def _resolve_draft(self, name: str | None, engine: str, target: ModelCard | None) -> Draft | None:
        """Return the draft model's card. None and keywords, such as `lookup`, are returned as they are.

        A catalog name resolves to the format that suits the `target` model, or to None if there is no target yet.
        """
        if name is None or name in DRAFT_KEYWORDS:
            return cast("Draft | None", name)
        name = await resolve_model_name(self._node, name)
        entry = await find_entry(self._node, name)
        if entry and entry.gguf:  # The catalog has the draft in both formats.
            if target is None:
                return None
            has_llamacpp = any(runs_on("llamacpp", node.facts) for node in self._node.state.nodes.values())
            target_may_run_on_llamacpp = target.source == "gguf" and engine != "mlx" and has_llamacpp
            if target_may_run_on_llamacpp or engine_profile(engine, self._node.state.iter_facts()).needs_gguf:
                name = entry.headless_gguf or entry.gguf
        return await self._resolve_card(name, engine)

    async def _list_members_and_lost_nodes(self, params: Mapping[str, Any]) -> list[rpc.Node]:
        """List the nodes that the `nodes` option may name: the members, and the absent nodes that it names in full."""
        state, members = self._node.state, node_items(self._node)
        requested = params.get("nodes")
        is_saved_plan = params.get("planned_at") is not None  # A saved plan is stale once one of its nodes is lost.
        if not isinstance(requested, list) or is_saved_plan:
            return members
        unknown = {str(name) for name in cast("list[object]", requested)} - {
            *state.nodes,
            *map(state.name_of, state.nodes),
        }
        if not unknown:
            return members
        names_by_id = name_absent_nodes(state) | await self._node.discovery.known_peers.lost_peers()
        absent = ((node_id, name) for node_id, name in names_by_id.items() if node_id not in state.nodes)
        return members + [{"node_id": key, "name": name or key} for key, name in absent if unknown & {key, name}]

    async def _resolve_card(self, name: str, engine: str, context_tokens: int | None = None) -> ModelCard:
        """Return a model's card, or a placeholder if the engine reads no model files (as the scripted one does).

        A card without a revision is a model of this node, which therefore becomes its `origin` (supplier).
        """
        if is_disabled(engine_name(engine)):
            raise UsageError(f"unknown engine {engine_name(engine)!a}", "exo place --help")
        check_engine_argument(engine)
        stand_in = engine_profile(engine).stand_in_card
        if stand_in is not None:
            if error := validate_model_name(name):
                raise UsageError(error, "exo place smollm2")
            requested_tokens = min(context_tokens or 0, _MAX_STAND_IN_CONTEXT)
            context_length = max(stand_in.context_length, requested_tokens)  # A placeholder grows to fit the request.
            return stand_in.model_copy(update={"model_id": name, "context_length": context_length})
        if name in self._remote_cards:
            return self._remote_cards[name]
        card = await self._node.store.resolve(name)
        return await trio.to_thread.run_sync(stamp_card, self._node.store.locations, card, self._node.node_id)
