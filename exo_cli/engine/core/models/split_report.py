"""What building a model reveals beyond its config: where a pipeline can cut it, and the memory of each layer."""

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.layout import AttentionSpec, LayerSpec, ModelLayout, Size


class MeasuredLayer(FrozenModel):
    """A layer's loaded weights and cache. `kv_size` counts the elements per position of all heads together."""

    weight_bytes: Size
    kv_size: Size = 0
    window: Size | None = None
    expanded_size: Size = 0
    conv_size: Size = 0
    state_size: Size = 0


class SplitReport(FrozenModel):
    """The result of checking a model. `outer_bytes` are its weights outside the layers."""

    cuts: tuple[int, ...] = ()
    refusal: str | None = None
    layers: tuple[MeasuredLayer, ...] = ()
    outer_bytes: Size = 0

    def apply(self, card: ModelCard) -> ModelCard:
        """Return the card with where a pipeline may cut the model, or why it cannot, and with the measured sizes."""
        update: dict[str, object] = {"splittable": self.refusal is None, "split_refusal": self.refusal}
        has_forbidden_cuts = len(self.cuts) < card.n_layers - 1
        if self.refusal is None and has_forbidden_cuts:  # Left unset, `cuts` allows a cut between any two layers.
            update["cuts"] = self.cuts
        is_fully_measured = len(self.layers) == card.n_layers
        if card.layout is not None and is_fully_measured:
            loaded_bytes = sum(layer.weight_bytes for layer in self.layers) + self.outer_bytes
            if loaded_bytes > card.weight_bytes:  # Never lower the card's estimate.
                update["loaded_bytes"] = loaded_bytes
            pairs = zip(card.layout.layers, self.layers, strict=True)
            corrected_layers = [_correct_layer(card, estimate, measured) for estimate, measured in pairs]
            update["layout"] = ModelLayout.from_layers(corrected_layers)
        return card.model_copy(update=update)


def _correct_layer(card: ModelCard, estimate: LayerSpec, measured: MeasuredLayer) -> LayerSpec:
    """Return a layer's estimate, corrected with the sizes that were measured on the built model."""
    update: dict[str, object] = {"weight_bytes": measured.weight_bytes}
    for name, size in estimate:  # A pydantic model yields its fields.
        if name.endswith("_bytes") and name != "weight_bytes":  # These are parts of the weights, and scale with them.
            update[name] = size * measured.weight_bytes // max(1, estimate.weight_bytes)
    if card.family not in ARCHITECTURES:  # For a known family, the estimated cache has more detail than a measurement.
        update["attention"] = _describe_attention(card, measured)
        update |= {"conv_size": measured.conv_size, "state_size": measured.state_size}
    return estimate.model_copy(update=update)


def _describe_attention(card: ModelCard, measured: MeasuredLayer) -> AttentionSpec | None:
    """Describe the attention of a measured layer, or return None if the layer is purely recurrent."""
    has_recurrent_state = measured.conv_size > 0 or measured.state_size > 0
    if has_recurrent_state and measured.kv_size == 0:
        return None
    return AttentionSpec(
        n_heads=card.n_heads,
        n_kv_heads=1,  # The measured size covers all heads together.
        kv_size=measured.kv_size,  # This is 0 if the layer attends to another layer's KV cache.
        window=measured.window,
        expanded_size=measured.expanded_size,  # The keys and values that latent attention rebuilds during prefill.
    )
