"""Parse a placement file and compute the changes that make the cluster match it.

Each listed model gets exactly the specified replicas; its other instances are deleted. Unlisted models are left alone
unless pruning is enabled. A placement is one desired replica; it keeps its ID when its instance is replaced.

Every change carries the placements that its plan assumes, and the master rejects it if they differ. The client then
plans again, so concurrent runs converge.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, NamedTuple, TypeVar, cast

import typer

from exo_cli.api import BadDataError, Client, ConflictError, InfeasibleError, UsageError, normalize_model_name
from exo_cli.cmdutil.option_flags import parse_option_text
from exo_cli.config.input_files import load_toml
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement_options import PlacementOptions, options_of
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.store.catalogue import list_model_ids
from exo_cli.schemas import documents
from exo_cli.ui import views

_HELP_HINT = "exo apply --help"
_ROLLOUT_TIMEOUT_SECONDS = 300
_EXACT_PARAMS = ("context_tokens", "mmap_experts", "pin", "reschedule")
_MAX_PLANS = 60
_BACKOFF_STEP_SECONDS = 0.05
_MAX_BACKOFF_SECONDS = 1.0
_T = TypeVar("_T")
FILE_OPTIONS = {
    option.flag.removeprefix("--"): (param, option)
    for param, option in options_of(PlacementOptions).items()
    if option.in_files
}
"""The RPC parameter and the option for each key of a model's table."""
_KEY_TYPES: Mapping[str, type] = {"replicas": int} | {
    key: list if option.value_type is tuple else str if option.metavar == "TIME" else option.value_type
    for key, (_, option) in FILE_OPTIONS.items()
}
_TYPE_NAMES = {int: "a number", str: "a string", list: "a list", bool: "true or false"}

FileOption = Annotated[str, typer.Option("--file", "-f", metavar="FILE", help="TOML placement file; - reads stdin.")]
PruneOption = Annotated[bool, typer.Option("--prune", help="Also delete instances of models not in the file.")]


@dataclass(frozen=True, slots=True)
class ModelSpec:
    """Desired state of one model. `params` are the parameters of the `place` RPC."""

    name: str
    replicas: int
    params: JsonObject


@dataclass(slots=True)
class InstanceChange:
    """Planned action on an instance: `created`, `changed`, `deleted` or `unchanged`.

    `to_node_request` has the action's RPC parameters. An instance to be created has no ID yet, and `delete_first` lists
    the deletions that must precede it.
    """

    action: str
    model: str
    instance_id: str | None = None
    reason: str | None = None
    to_node_request: JsonObject = field(default_factory=dict[str, Any])
    delete_first: list["InstanceChange"] = field(default_factory=list["InstanceChange"])

    @property
    def item(self) -> documents.Change:
        return {"instance_id": self.instance_id, "model": self.model, "action": self.action, "why": self.reason}


@dataclass(slots=True)
class ChangeSet:
    """The `changes` of one plan, and what they assume: the file's `models` have exactly the given placements.

    `placement_ids` is keyed by instance ID. Whoever applies a change updates it. With `only_spreads`, instances
    are created and deleted just to move replicas apart.
    """

    changes: list[InstanceChange]
    models: list[str]
    placement_ids: dict[str, str]
    only_spreads: bool = False

    @property
    def precondition(self) -> JsonObject:
        """The RPC parameter with which the next change fails if another client has changed those placements."""
        return {"models": self.models, "placement_ids": list(self.placement_ids.values())}


CHANGE = views.Kind(
    "Change",
    "instance",
    "instance_id",
    (
        views.Column("ACTION", views.field_formatter("action")),
        views.Column("INSTANCE", views.field_formatter("instance_id")),
        views.Column("MODEL", views.field_formatter("model")),
        views.Column("REASON", views.field_formatter("why")),
    ),
)


def load_model_specs(file: str) -> list[ModelSpec]:
    """Load the model specs from a placement file. Raises NotFoundError or BadDataError."""
    document = load_toml(file, "--file", _HELP_HINT)
    if not document:  # otherwise --prune would delete everything after a failed pipe
        raise _file_error("file is empty; use an empty [models] table to declare no models")
    models = document.pop("models", {})
    unknown_keys = list(document)
    if unknown_keys or not isinstance(models, dict):
        bad_key = unknown_keys[0] if unknown_keys else "models"
        raise _file_error(f"{bad_key!a} is not a table of models (e.g. [models.smollm2])")
    return [_parse_model_spec(name, table) for name, table in cast("Mapping[str, object]", models).items()]


def _parse_model_spec(name: str, raw: object) -> ModelSpec:
    """Validate the table `[models.NAME]` and convert it to a spec. Raises BadDataError."""
    if not isinstance(raw, dict):
        raise _file_error(f"{name!a} must be a table: [models.{name}]")
    table = cast("dict[str, Any]", raw)
    for key, value in table.items():
        _check_table_entry(name, key, value)
    replicas = table.get("replicas", 1)
    if not 0 <= replicas <= 1000:
        raise _file_error(f"{name}: replicas must be between 0 and 1000")
    try:
        params = {
            param: parse_option_text(option, table[key])
            for key, (param, option) in FILE_OPTIONS.items()
            if key in table
        }
    except UsageError as error:
        raise _file_error(f"{name}: {error.message.removeprefix('--')}") from None
    return ModelSpec(name, replicas, {"model": normalize_model_name(name), **params})


def _check_table_entry(name: str, key: str, value: object) -> None:
    """Raise BadDataError if a key of the table `[models.NAME]` is unknown, or its value has the wrong type."""
    if (expected_type := _KEY_TYPES.get(key)) is None:
        if isinstance(value, dict):  # TOML reads [models.qwen2.5] as the table `5` inside `qwen2`.
            full_name = _join_dotted_name(f"{name}.{key}", value)
            raise _file_error(f'a model name that contains a dot must be quoted: [models."{full_name}"]')
        # Not just a warning: ignoring a misspelled `replicas` would delete instances.
        raise _file_error(f"{name}: unknown key {key!a}; expected one of {', '.join(_KEY_TYPES)}")
    if type(value) is not expected_type:
        raise _file_error(f"{name}: {key} must be {_TYPE_NAMES[expected_type]}")


def _join_dotted_name(name: str, table: Mapping[str, object]) -> str:
    """Restore an unquoted model name that TOML split into nested tables."""
    for key, value in table.items():
        if isinstance(value, dict):
            return _join_dotted_name(f"{name}.{key}", value)
    return name


def _file_error(message: str) -> BadDataError:
    return BadDataError(f"--file: {message}", _HELP_HINT)


def retry_while_stale(attempt: Callable[[], _T]) -> _T:
    """Call `attempt`, and retry with backoff if another client changes the placements first. Raises ConflictError."""
    for n_plans in range(1, _MAX_PLANS + 1):
        try:
            return attempt()
        except ConflictError as error:
            if error.code != "placements_changed":
                raise
        # The node that plans may not have the other client's change yet.
        time.sleep(min(n_plans * _BACKOFF_STEP_SECONDS, _MAX_BACKOFF_SECONDS))
    raise ConflictError(
        f"the placements of the file's models changed during each of {_MAX_PLANS} attempts",
        Hint("exo events", "shows who changes them"),
        code="placements_changed",
    )


def plan_changes(client: Client, specs: Sequence[ModelSpec], *, prune: bool) -> ChangeSet:
    """Compare the specs with the cluster and return the action for each instance, including unchanged ones.

    Raises:
        BadDataError: a spec is invalid or a model is listed twice.
        ConflictError: the placements changed meanwhile.
        InfeasibleError: the models do not fit together, even after all deletions.
        ExoError: a model is unknown or cannot be loaded.
    """
    plan = _diff_instances(client, specs, prune=prune)
    schedule_deletions(client, plan.changes, plan.precondition)
    for creation in plan.changes:
        for deletion in creation.delete_first:
            deletion.reason = f"{deletion.reason}; deleted first to make room for {creation.model}"
    return plan


def schedule_deletions(client: Client, changes: Sequence[InstanceChange], precondition: JsonObject) -> None:
    """Set each pending creation's `delete_first` to the deletions that must free memory before it.

    The node simulates the rollout to find them.

    Raises:
        InfeasibleError: the new instances do not fit even after all deletions.
    """
    creations = [change for change in changes if change.instance_id is None]  # A creation gets its ID once applied.
    deletions = {str(change.instance_id): change for change in changes if change.action == "deleted"}
    if not creations:
        return
    request = rpc.plan_rollout(
        create=[change.to_node_request for change in creations], delete=list(deletions), precondition=precondition
    )
    try:
        steps = client.call(request, deadline_seconds=_ROLLOUT_TIMEOUT_SECONDS)["items"]
    except InfeasibleError as error:
        position = error.details.get("position")  # the index of the creation that does not fit
        if not isinstance(position, int):
            raise
        raise _explain_infeasible(error, creations[position], changes) from None
    for creation, step in zip(creations, steps, strict=True):
        creation.delete_first = [deletions[instance_id] for instance_id in step["delete_first"]]


def _explain_infeasible(
    error: InfeasibleError, failed: InstanceChange, changes: Sequence[InstanceChange]
) -> InfeasibleError:
    """Reword `error` to name the replica that does not fit."""
    replicas = [change for change in changes if change.model == failed.model and change.action != "deleted"]
    replica_number = 1 + next(index for index, change in enumerate(replicas) if change is failed)
    subject = f"replica {replica_number} of {len(replicas)}" if len(replicas) > 1 else "a model"
    deletion_note = ", even after its deletions" if any(change.action == "deleted" for change in changes) else ""
    advice = Hint("exo node list", "then lower replicas or context in the file")
    return _blame_file(error, f"cannot apply the file{deletion_note}: no room for {subject}", advice)


def _blame_file(error: InfeasibleError, prefix: str, advice: Hint) -> InfeasibleError:
    """Prefix an error's message, and drop its `exo place` hints, which would bypass the file."""
    hints = [hint for hint in error.hints if not hint.startswith("exo place")]
    return InfeasibleError(f"{prefix}: {error.message}", *(hints or [advice]), code=error.code, details=error.details)


class _ResolvedSpec(NamedTuple):
    """The model ID to which the node resolves a spec, and the IDs of the instances that already match it."""

    spec: ModelSpec
    model: str
    matching_ids: list[str]
    amendable_ids: list[str]


def _resolve_specs(client: Client, specs: Sequence[ModelSpec]) -> list[_ResolvedSpec]:
    """Resolve each spec with a dry run of `place`. Raises BadDataError if a spec is invalid or repeats a model."""
    spec_name_by_model: dict[str, str] = {}
    resolved_specs = []
    for spec in specs:
        forced_params: JsonObject = spec.params | {"force": True}  # Deletions may free the memory that it needs.
        try:
            plan = client.call(rpc.place(**forced_params, dry_run=True))["item"]
        except UsageError as error:
            raise _file_error(f"{spec.name}: {error.message.removeprefix('--')}") from None
        except InfeasibleError as error:
            advice = Hint("exo node list", f"then change the options of {spec.name} in the file")
            raise _blame_file(error, f"cannot apply the file: {spec.name}", advice) from None
        first_name = spec_name_by_model.setdefault(plan["model"], spec.name)
        if first_name != spec.name:
            raise _file_error(f"{first_name} and {spec.name} are the same model")
        resolved_specs.append(
            _ResolvedSpec(spec, plan["model"], plan["matching_instances"], plan.get("amendable_instances", []))
        )
    return resolved_specs


def _diff_instances(client: Client, specs: Sequence[ModelSpec], *, prune: bool) -> ChangeSet:
    """Return the changes that make the cluster match the specs. `prune` also deletes instances that have no spec."""
    listing = client.call(rpc.instances())
    # A draining instance and its replacement share a placement ID, and this dict keeps only the later of the two.
    instance_by_placement_id = {item["placement_id"]: item for item in listing["items"]}
    resolved_specs = _resolve_specs(client, specs)
    spec_name_by_model = _assign_models_to_specs(resolved_specs)

    changes: list[InstanceChange] = []
    for resolved in resolved_specs:
        instances_of_spec = {
            instance["instance_id"]: instance
            for instance in instance_by_placement_id.values()
            if spec_name_by_model.get(instance["model"]) == resolved.spec.name
        }
        changes += _plan_spec_changes(resolved, instances_of_spec)

    assumed_placement_ids: dict[str, str] = {}  # The master rejects the changes if these placements change meanwhile.
    for placement_id, instance in instance_by_placement_id.items():
        if instance["model"] in spec_name_by_model:
            if not instance.get("terminating"):
                assumed_placement_ids[instance["instance_id"]] = placement_id
        elif prune:
            changes.append(InstanceChange("deleted", instance["model"], instance["instance_id"], "not in the file"))
    replicas_by_name = {spec.name: spec.replicas for spec in specs}
    for saved in listing.get("unloaded", ()):
        name = spec_name_by_model.get(saved["model"])
        is_unwanted = prune if name is None else replicas_by_name[name] == 0
        if is_unwanted:
            changes.append(InstanceChange("deleted", saved["model"], saved["instance_id"], "would return on demand"))
    plan = ChangeSet(changes, models=list(spec_name_by_model), placement_ids=assumed_placement_ids)
    _plan_spread(client, plan, resolved_specs)
    return plan


def _plan_spread(client: Client, plan: ChangeSet, specs: Sequence[_ResolvedSpec]) -> None:
    """If a plan creates and deletes nothing, make it replace replicas that share a host while another has room."""
    replicated = [resolved for resolved in specs if resolved.spec.replicas > 1]
    is_settled = all(change.action in {"unchanged", "changed"} for change in plan.changes)
    if not replicated or not is_settled:
        return
    requests = [{**_fix_format(resolved).params, "new": True} for resolved in replicated]
    changes_by_id = {change.instance_id: change for change in plan.changes}
    for step in client.call(rpc.plan_spread(create=requests), deadline_seconds=_ROLLOUT_TIMEOUT_SECONDS)["items"]:
        if crowded := changes_by_id.get(step["instance_id"]):
            crowded.action, crowded.reason = "deleted", "shares a host with another replica"
            reason = f"replaces {crowded.instance_id} on another host"
            plan.changes.append(InstanceChange("created", crowded.model, None, reason, requests[step["position"]]))
            plan.only_spreads = True


def _list_format_ids(resolved: _ResolvedSpec) -> tuple[str, ...]:
    """Return the IDs of a spec's model in each weight format: a catalog name can stand for an MLX and a GGUF model.

    Return () if the node resolved the spec's name to some other ID, as it does for a preset or a path.
    """
    model_ids = list_model_ids(resolved.spec.params["model"])
    return model_ids if resolved.model in model_ids else ()


def _assign_models_to_specs(resolved_specs: Sequence[_ResolvedSpec]) -> dict[str, str]:
    """Map each model ID that the file manages to the name of the spec that manages it."""
    spec_name_by_model = {resolved.model: resolved.spec.name for resolved in resolved_specs}
    # A spec also manages its model in the other weight format, unless that format has a spec of its own.
    for resolved in resolved_specs:
        for model_id in _list_format_ids(resolved):
            spec_name_by_model.setdefault(model_id, resolved.spec.name)
    return spec_name_by_model


def _fix_format(resolved: _ResolvedSpec) -> ModelSpec:
    """Return the spec with the exact model ID in place of a name that can stand for an MLX and a GGUF model.

    The node's choice of format depends on the existing instances, which a plan may delete.
    """
    spec = resolved.spec
    return replace(spec, params={**spec.params, "model": resolved.model}) if _list_format_ids(resolved) else spec


def _select_retained(instances: Sequence[rpc.Instance], n_replicas: int) -> list[str]:
    """Return the IDs of the replicas to keep: ready ones first, and then those that share the fewest nodes."""
    candidates = [each for each in instances if each["status"] != "failed"]
    n_retained_by_node = Counter[str]()

    def rank(instance: rpc.Instance) -> tuple[bool, bool, int]:
        n_shared = sum(n_retained_by_node[node_id] for node_id in instance.get("nodes", ()))
        return instance["status"] != "ready", bool(instance.get("pending_reason")), n_shared

    retained_ids = list[str]()
    while candidates and len(retained_ids) < n_replicas:
        best = min(candidates, key=rank)
        candidates.remove(best)
        n_retained_by_node.update(best.get("nodes", ()))
        retained_ids.append(best["instance_id"])
    return retained_ids


def _plan_update(spec: ModelSpec, instance: rpc.Instance, *, has_other_constraints: bool) -> InstanceChange:
    """Return the change to a retained instance. Its node constraints and its keep-alive change without a reload."""
    model, instance_id = instance["model"], instance["instance_id"]
    states_constraints = not spec.params.keys().isdisjoint({"nodes", "min_nodes", "strategy"})
    if has_other_constraints and (states_constraints or instance["pending_reason"]):
        params = {**spec.params, "amends": instance["placement_id"]}
        return InstanceChange("changed", model, instance_id, "was placed with other node constraints", params)
    wanted_seconds = spec.params.get("keep_alive_seconds")
    current_seconds = instance["keep_alive_seconds"] or 0  # 0 means forever
    if wanted_seconds is None or wanted_seconds == current_seconds:
        return InstanceChange("unchanged", model, instance_id)
    reason = f"keep-alive is {current_seconds} s" if current_seconds else "keep-alive is forever"
    return InstanceChange("changed", model, instance_id, reason, {"keep_alive_seconds": wanted_seconds})


def _plan_spec_changes(resolved: _ResolvedSpec, instances: Mapping[str, rpc.Instance]) -> Iterator[InstanceChange]:
    """Yield the changes to a spec's `instances`: keep matching replicas, create the missing ones and delete the rest.

    `place` would reuse an instance that differs in `_EXACT_PARAMS`, such as one with a longer context. A file does not.
    """
    spec = _fix_format(resolved) if instances else resolved.spec
    model = resolved.model
    reusable_ids = [instance_id for instance_id in resolved.matching_ids if instance_id in instances]
    wanted = {key: spec.params[key] for key in _EXACT_PARAMS if spec.params.get(key) is not None}
    unreported = {"pin": False, "mmap_experts": False}  # An instance has these keys only if they are set.
    matching_ids = [key for key in reusable_ids if wanted.items() <= {**unreported, **instances[key]}.items()]
    retained_ids = _select_retained([instances[key] for key in matching_ids], spec.replicas)
    for instance_id in retained_ids:
        yield _plan_update(spec, instances[instance_id], has_other_constraints=instance_id in resolved.amendable_ids)

    for n_existing in range(len(retained_ids), spec.replicas):
        must_prevent_reuse = n_existing > 0 or bool(reusable_ids)
        params = {**spec.params, "new": must_prevent_reuse}  # `new` forces the node to create another instance.
        yield InstanceChange("created", model, None, f"{n_existing} of {spec.replicas} replicas exist", params)

    for instance_id, instance in instances.items():
        if instance_id in retained_ids:
            continue
        if instance.get("terminating"):
            reason = "is finishing its requests"
        elif instance_id not in matching_ids:
            reason = "does not match the file"
        elif instance["status"] == "failed":
            reason = "has failed"
        else:
            reason = f"exceeds replicas = {spec.replicas}"
        yield InstanceChange("deleted", instance["model"], instance_id, reason)
