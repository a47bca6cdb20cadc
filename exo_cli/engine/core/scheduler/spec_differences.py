"""The values in which an instance or a spec differs from another spec, under the keys of a placement file."""

from collections.abc import Collection, Iterable

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import CARD_KEYS, ModelSpec, has_other_weights
from exo_cli.engine.core.placement.command_line import file_values, format_model_argument
from exo_cli.engine.core.placement_options import InstanceOptions, options_of
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler.model_specs import describe_command, restore_command, spec_command
from exo_cli.engine.core.state import State


def list_differences(state: State, instance: Instance, spec: ModelSpec) -> list[rpc.Difference]:
    """Compare an instance's weights and each option that a spec states."""
    keys = {*spec.stated, "engine"}
    if instance.has_float32_cache:  # Recovery has overruled the quantization.
        keys.discard("kv_bits")
    return compare_specs(state, _describe_in_force(state, instance), spec, keys)


def compare_specs(state: State, old: ModelSpec, new: ModelSpec, keys: Collection[str]) -> list[rpc.Difference]:
    """Compare the weights and some options."""
    differences = list[rpc.Difference]()
    if old.model_card.model_id != new.model_card.model_id:
        old_name, new_name = format_model_argument(old.model_card), format_model_argument(new.model_card)
        differences.append({"key": "model", "old": old_name, "new": new_name})
    for key in CARD_KEYS:
        old_card, new_card = getattr(old, key), getattr(new, key)
        if has_other_weights(old_card, new_card) and old_card.model_id == new_card.model_id:
            name = "weights" if key == "model_card" else f"{key} weights"
            differences.append(
                {"key": name, "old": _name_version(old_card, new_card), "new": _name_version(new_card, old_card)}
            )
    return differences + compare_options(state, old, new, keys)


def compare_options(state: State, old: ModelSpec, new: ModelSpec, keys: Collection[str]) -> list[rpc.Difference]:
    """Compare some options. A value is None if its spec lacks the option."""
    if spec_command(state, old).nodes == spec_command(state, new).nodes:  # One may lack the name of an absent node.
        keys = {*keys} - {"nodes"}
    old_values = file_values(old, keys)
    changed = ((key, value) for key, value in file_values(new, keys).items() if old_values[key] != value)
    return [{"key": key, "old": old_values[key], "new": value} for key, value in changed]


def _describe_in_force(state: State, instance: Instance) -> ModelSpec:
    """Return the spec of an instance, with the values that exo chose for it."""
    spec = describe_command(state, restore_command(state, instance))
    updates = {key: value for key, value in instance.effective_options.items() if key in options_of(InstanceOptions)}
    updates |= {"context_tokens": instance.context_tokens, "strategy": spec.strategy or instance.strategy}
    updates |= {"pin": instance.is_pinned, "keep_alive_seconds": instance.keep_alive_seconds}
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
