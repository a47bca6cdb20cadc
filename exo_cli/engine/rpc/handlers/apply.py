"""The RPC handler of `exo apply`: resolve a file's models, check that they fit together, and declare them."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple, cast

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import Declaration
from exo_cli.engine.core.declaration_reducer import wake_parked_replicas
from exo_cli.engine.core.desired_state import desired_instances, iter_replicas, model_placements
from exo_cli.engine.core.errors import BadDataError, InfeasibleError, NotFoundError, UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement import without_instances
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import DeclareModels, PlaceInstance
from exo_cli.engine.core.scheduler.change_preview import blame_file, list_changes, preview_declaration
from exo_cli.engine.core.scheduler.cluster_file import format_cluster_file
from exo_cli.engine.core.scheduler.instances import find_existing_instance
from exo_cli.engine.core.scheduler.model_specs import build_spec, matches_spec
from exo_cli.engine.core.scheduler.placement_request import choose_variant
from exo_cli.engine.core.scheduler.revision_json import list_last_changed, revision_items, select_revision
from exo_cli.engine.core.scheduler.rollout import RolloutStep
from exo_cli.engine.core.scheduler.rollout_status import rollout_item
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.adopted_models import compare_adopted
from exo_cli.engine.rpc.handlers.cluster_models import ClusterModelHandlers
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers, cards_without_digest, describe_instance
from exo_cli.engine.rpc.handlers.placement_resolver import PlacementResolver, ResolvedPlacement, plan_in_thread
from exo_cli.engine.rpc.names import names_declaration, resolve_model_name
from exo_cli.engine.store.catalogue import list_model_ids
from exo_cli.engine.store.progress import emit_progress
from exo_cli.engine.store.stamps import read_version
from exo_cli.engine.system.remote_server import RemoteServer

_HELP_HINT = "exo apply --help"
_TABLE_KEYS = {"name", "replicas", "unloaded"}


class _ResolvedFile(NamedTuple):
    """A file's command, the presets that it uses by model ID, the model IDs by name, and notes for the user."""

    command: DeclareModels
    presets: dict[str, str]
    model_ids: dict[str, str]
    notes: list[str]


class ApplyHandlers:
    """Resolves each model as `place` does, and submits them all in one command."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node
        self._commands = InstanceHandlers(node)

    async def apply(self, params: rpc.ApplyParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.Applied:
        """Declare `models`, and return the changes that the master will make.

        Raises:
            BadDataError: a model's options are invalid, or it is listed twice.
            InfeasibleError: the models do not fit together, even after all deletions.
        """
        node = self._node
        with emit_progress(emit):
            file = await (self._recall(params) if "undo" in params else self._resolve_file(params))
        command, presets = file.command, file.presets
        before = node.state.copy()
        wake_parked_replicas(before, None)  # As a real change would, by making the node last.
        adoptions, adopted_ids = compare_adopted(before, node.node_id, params.get("adopted", []), file.model_ids)
        command = copy_with(command, {"adopted_ids": adopted_ids})
        preview = await trio.to_thread.run_sync(preview_declaration, before, command)
        command = preview.command
        if preview.early_deletions:  # Do not delete working instances for a download that cannot succeed.
            await self._check_disks(preview.steps)
        after = preview.state
        if not params.get("dry_run"):
            await self._commands.wait_applied(await self._commands.submit(command, params))
            after = node.state.copy()
        model_ids = [model_id for model_id in preview.model_ids if model_id in after.declarations]
        changes = list_changes(before, after, preview, is_dry_run=bool(params.get("dry_run")))
        for change in changes:
            if change["action"] == "created" and change["instance_id"] and change["model"] in presets:
                record = node.store.presets.record_placement
                await trio.to_thread.run_sync(record, presets[change["model"]], change["instance_id"])
        planned = [step.plan.to_instance("dry-run") for step in preview.steps]
        distinct = {(instance.served_card.model_id, instance.node_ids): instance for instance in planned}
        return {
            "revision": node.state.index,
            "items": changes,
            "adoptions": adoptions,
            "rollouts": [rollout_item(after, after.declarations[model_id]) for model_id in model_ids],
            "planned": [describe_instance(before, instance) for instance in distinct.values()],
            "notes": file.notes,
            "warnings": list(preview.warnings),
        }

    async def placement_file(self, _params: rpc.Empty, _emit: object) -> rpc.PlacementFile:
        """Return the cluster as a placement file."""
        node = self._node
        state = node.state.copy()
        fixed_slots = dict[str, bool]()
        for instance in desired_instances(state):
            if instance.is_adopted and node.node_id in instance.node_ids:
                with suppress(NotFoundError):
                    record = await trio.to_thread.run_sync(RemoteServer.load, node.paths, instance.engine)
                    fixed_slots[instance.instance_id] = record.has_fixed_slots
        return {"revision": state.index, "text": "\n".join(format_cluster_file(state, fixed_slots))}

    async def revisions(self, params: rpc.RevisionParams, _emit: object) -> rpc.ListResult[rpc.ModelRevision]:
        """List the revisions of `model`, or of every model."""
        state = self._node.state
        name = params.get("model")
        declarations = [await self._find_declaration(name)] if name else state.declarations.values()
        return {
            "revision": state.index,
            "items": [item for each in declarations for item in revision_items(state, each)],
        }

    async def _find_declaration(self, name: str) -> Declaration:
        query = await resolve_model_name(self._node, name)
        matches = [
            each for each in self._node.state.declarations.values() if each.revisions and names_declaration(query, each)
        ]
        if not matches:
            raise NotFoundError(f"model {name!a} has no revisions", "exo apply --history")
        return max(matches, key=lambda each: bool(each.specs))  # A catalog name can stand for two formats.

    async def _recall(self, params: rpc.ApplyParams) -> _ResolvedFile:
        """Return the command that declares an earlier revision of each model in `undo` again."""
        names = params["undo"]
        declarations = [await self._find_declaration(name) for name in ([names] if isinstance(names, str) else names)]
        declarations = declarations or list_last_changed(self._node.state)
        if not declarations:
            raise NotFoundError("there is no command to undo", "exo apply --history")
        targets = {each.model_id: select_revision(each, params.get("to_revision")) for each in declarations}
        specs, n_unloaded, notes = list[ModelSpec](), dict[int, int](), list[str]()
        for model_id, revision in targets.items():
            if revision is None:
                notes.append(f"deleting {model_id}, which has no earlier revision")
                continue
            notes.append(f"going back to revision {revision.number} of {model_id}")
            n_unloaded |= {position: count for position, count in enumerate(revision.n_unloaded, len(specs)) if count}
            specs += revision.specs
        command = DeclareModels(
            specs=tuple(specs),
            n_unloaded=n_unloaded,
            dropped_ids=tuple(targets),
            restores={model_id: revision.number if revision else None for model_id, revision in targets.items()},
        )
        return _ResolvedFile(command, {}, {}, notes)

    async def _resolve_file(self, params: rpc.ApplyParams) -> _ResolvedFile:
        specs, n_unloaded, other_formats = list[ModelSpec](), dict[int, int](), list[str]()
        names, presets, notes = dict[str, str](), dict[str, str](), list[str]()
        remote_cards = await trio.to_thread.run_sync(self._list_remote_cards, self._node.state.copy())
        for model in params.get("models", []):
            name = str(model.get("name") or model.get("model"))
            try:
                spec, resolved = await self._resolve(model, remote_cards)
            except UsageError as error:
                raise BadDataError(f"--file: {name}: {error.message.removeprefix('--')}", _HELP_HINT) from None
            except InfeasibleError as error:
                advice = Hint("exo node list", f"then change the options of {name} in the file")
                raise blame_file(error, f"cannot apply the file: {name}", advice) from None
            if names.setdefault(spec.model_id, name) != name:
                raise BadDataError(f"--file: {names[spec.model_id]} and {name} are the same model", _HELP_HINT)
            if model.get("unloaded"):
                n_unloaded[len(specs)] = model["unloaded"]
            specs.append(spec)
            if resolved.preset:
                presets[spec.model_id] = resolved.preset.name
            format_ids = list_model_ids(model["model"])  # A catalog name can stand for an MLX and a GGUF model.
            if spec.model_id in format_ids:
                other_formats += format_ids
            if not find_existing_instance(self._node.state, resolved.command):
                notes += filter(None, (resolved.notes.get("format_note"), resolved.notes.get("tuning_note")))
        unlisted = tuple(model_id for model_id in other_formats if model_id not in names)
        command = DeclareModels(
            specs=tuple(specs),
            prune=bool(params.get("prune")),
            dropped_ids=unlisted,
            n_unloaded=n_unloaded,
        )
        model_ids = {names[spec.model_id]: spec.model_id for spec in specs if not spec.adapter}
        return _ResolvedFile(command, presets, model_ids, notes)

    async def _resolve(
        self, model: JsonObject, remote_cards: Sequence[ModelCard]
    ) -> tuple[ModelSpec, ResolvedPlacement]:
        node = self._node
        options = {key: value for key, value in model.items() if key not in _TABLE_KEYS and value is not None}
        n_replicas = model.get("replicas", 1)
        if type(n_replicas) is not int or n_replicas < 0 or "model" not in options:
            raise UsageError("each entry needs a model, and replicas must be a number from 0", _HELP_HINT)
        if model.get("unloaded") not in {None, *range(n_replicas + 1)}:
            raise UsageError("unloaded must be between 0 and replicas", _HELP_HINT)
        resolver = PlacementResolver(node, remote_cards)
        params = cast("rpc.PlaceParams", {**options, "force": True})  # Deletions may follow.
        resolved = await resolver.resolve_table(params)
        command = await plan_in_thread(node, _choose_command, resolved)
        placements = model_placements(node.state, command.served_card.model_id).values()
        for key, card in cards_without_digest(command).items():
            if any(_needs_digest(getattr(instance, key), card) for instance in placements):
                command = copy_with(command, {key: await node.store.add_digest(card)})
        spec = await self._build_spec(command, n_replicas, resolved)
        if not n_replicas or any(matches_spec(node.state, instance, spec) for instance in placements):
            return spec, resolved
        command = await resolver.check_models(copy_with(command, {"new": True}))
        if len(node.state.nodes) > 1 or node.has_cluster_secret:  # Peers fetch a local model by its digest.
            hashed = {key: await node.store.add_digest(card) for key, card in cards_without_digest(command).items()}
            command = copy_with(command, hashed)
        return await self._build_spec(command, n_replicas, resolved), resolved

    async def _build_spec(self, command: PlaceInstance, n_replicas: int, resolved: ResolvedPlacement) -> ModelSpec:
        """Return a table's spec, with the names of any machines that are away."""
        spec = build_spec(self._node.state, command, n_replicas, resolved.params.keys())
        if self._node.state.nodes.keys() >= {*spec.nodes}:
            return spec
        lost_names = await self._node.discovery.known_peers.lost_peers()
        names = (name or lost_names.get(node_id, "") for node_id, name in zip(spec.nodes, spec.node_names, strict=True))
        return copy_with(spec, {"node_names": tuple(names)})

    def _list_remote_cards(self, state: State) -> list[ModelCard]:
        """Return the local models that another node has placed, and that this one lacks under their name or path."""
        cards = (card for view in iter_replicas(state) for card in view.spec.cards)
        remote = [card for card in cards if card.origin not in {None, self._node.node_id}]
        return [card for card in remote if read_version(self._node.store.locations, card) is None]

    async def _check_disks(self, steps: Sequence[RolloutStep]) -> None:
        """Raise InfeasibleError if a node lacks the disk space for a planned download.

        The planner's `shards_without_disk` is only an estimate, because the planner does not see the files on the
        nodes' disks. This check asks the nodes how much of each model they already store.
        """
        shards_to_check = [(step.plan.problem, shard) for step in steps for shard in step.plan.shards_without_disk]
        if not shards_to_check:
            return
        stored_models = (await ClusterModelHandlers(self._node).cluster_models(_params={}, _emit=None))["items"]
        for problem, shard in shards_to_check:
            card = problem.card
            facts = problem.state.nodes[shard.node_id].facts
            shard_bytes = card.storage_bytes * len(shard.layers) // card.n_layers
            missing_bytes = shard_bytes - _count_stored_bytes(stored_models, shard.node_id, card.model_id)
            if missing_bytes > (facts.free_disk_bytes or 0):
                raise InfeasibleError(
                    f"{facts.name} must download {format_bytes(missing_bytes)} of {card.model_id}, "
                    f"but has {format_bytes(facts.free_disk_bytes)} of free disk space",
                    "exo models list --cluster",
                )


def _needs_digest(placed: object, card: ModelCard) -> bool:
    """Return whether only hashing can tell if a model's files are the placed ones, since their stamps differ."""
    return isinstance(placed, ModelCard) and placed.digest is not None and placed.stamp != card.stamp


def _choose_command(state: State, resolved: ResolvedPlacement) -> PlaceInstance:
    """Return the command for a resolved format, without tuned options, since those depend on each replica's nodes.

    Unless an instance already satisfies it, its engine is chosen as if the model's old instances were gone.
    """
    request = replace(resolved.request, formats=resolved.request.formats[:1])
    if find_existing_instance(state, resolved.command):
        return choose_variant(state, request).command
    model_id = resolved.command.served_card.model_id
    return choose_variant(without_instances(state, model_placements(state, model_id).values()), request).command


def _count_stored_bytes(copies: Sequence[rpc.NodeModel], node_id: str, model_id: str) -> int:
    node_copies = (copy for copy in copies if copy.get("node_id") == node_id and copy["model"] == model_id)
    return max((copy.get("on_disk_bytes") or 0 for copy in node_copies), default=0)
