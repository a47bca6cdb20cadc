"""The values in which an instance differs from a spec, under the keys of a placement file."""

from collections.abc import Iterable

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import ModelSpec
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.command_line import file_values, format_model_argument
from exo_cli.engine.core.placement_options import InstanceOptions, options_of
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler.cluster_file import describe_placement
from exo_cli.engine.core.scheduler.model_specs import CARD_KEYS, has_other_weights, spec_command
from exo_cli.engine.core.state import State


def list_differences(state: State, instance: Instance, spec: ModelSpec) -> list[rpc.Difference]:
    """Compare the weights and each stated option. An old value is None if the instance lacks the option."""
    differences = list[rpc.Difference]()
    if instance.model_card.model_id != spec.model_card.model_id:
        old_name, new_name = format_model_argument(instance.model_card), format_model_argument(spec.model_card)
        differences.append({"key": "model", "old": old_name, "new": new_name})
    for key in CARD_KEYS:
        old, new = getattr(instance, key), getattr(spec, key)
        if has_other_weights(old, new) and old.model_id == new.model_id:
            name = "weights" if key == "model_card" else f"{key} weights"
            differences.append({"key": name, "old": _name_version(old, new), "new": _name_version(new, old)})

    stated = {*spec.stated, "engine"}
    actual = _describe_in_force(state, instance)
    if instance.has_float32_cache:  # Recovery has overruled the quantization.
        stated.discard("kv_bits")
    if spec_command(state, spec).nodes == actual.nodes:  # One of them may lack the name of an absent node.
        stated.discard("nodes")
    old_values = file_values(copy_with(actual, {"stated": tuple(stated)}))
    for key, value in file_values(copy_with(spec, {"stated": tuple(stated)})).items():
        if old_values.get(key) != value:
            differences.append({"key": key, "old": old_values.get(key), "new": value})
    return differences


def _describe_in_force(state: State, instance: Instance) -> ModelSpec:
    """Return the spec of an instance, with the values that exo chose for it."""
    spec = describe_placement(state, instance)
    updates = {key: value for key, value in instance.effective_options.items() if key in options_of(InstanceOptions)}
    updates |= {"context_tokens": instance.context_tokens, "strategy": spec.strategy or instance.strategy}
    updates["pin"] = instance.is_pinned
    return copy_with(spec, updates)


def _name_version(card: ModelCard, other: ModelCard) -> str:
    """Abbreviate the digest or stamp by which two cards differ."""
    if card.digest and other.digest:
        return card.digest[:12]
    return card.stamp.value[:12] if card.stamp else ""


def format_differences(differences: Iterable[rpc.Difference]) -> str:
    """Format differences as in `context 4096 -> 2048, pin false -> true`."""
    return ", ".join(f"{each['key']} {_format(each['old'])} -> {_format(each['new'])}" for each in differences)


def _format(value: object) -> str:
    if isinstance(value, list):
        return ",".join(map(str, value)) or "unset"
    if isinstance(value, bool):
        return str(value).lower()
    return "unset" if value is None else str(value)
