"""Cards and working memory of diffusion models.

The card describes the denoising transformer, except that `inner_size` is the VAE's channel count at full resolution.
The context length counts image tokens, so an instance's context limits the size of its images.
"""

from collections.abc import Mapping

from exo_cli.engine.core.cards import ModelCard, parse_optional_size
from exo_cli.engine.core.images import MAX_IMAGE_PIXELS, PATCH_SIZE

FLUX2, Z_IMAGE = "flux2", "z_image"
FAMILY_BY_PIPELINE = {"Flux2KleinPipeline": FLUX2, "Flux2KleinKVPipeline": FLUX2, "ZImagePipeline": Z_IMAGE}
MAX_PROMPT_TOKENS = 512
KLEIN_9B_LAYERS = 8
_DEFAULT_TEXT_VOCAB_SIZE = 151_936
_DEFAULT_VAE_CHANNELS = 256


def component_config(config: Mapping[str, object], component: str) -> Mapping[str, object]:
    """Return the config of one component of a pipeline; empty if it has none."""
    fields = config.get(component)
    return fields if isinstance(fields, dict) else {}


def card_from_pipeline_config(model_id: str, config: Mapping[str, object], storage_bytes: int) -> ModelCard:
    """Build a hub card from the result of `read_pipeline_config`. An unknown pipeline's class name is its family."""
    transformer = component_config(config, "transformer")
    pipeline = str(config.get("_class_name", "unknown"))

    def transformer_size(*keys: str, default: int) -> int:
        for key in keys:
            if value := parse_optional_size(transformer.get(key)):
                return value
        return default

    n_layers = transformer_size("num_layers", "n_layers", default=1)
    default_heads = 32 if n_layers == KLEIN_9B_LAYERS else 24  # FLUX.2 klein 9B, or else 4B.
    n_heads = transformer_size("num_attention_heads", "n_heads", default=default_heads)
    # Z-Image's config has the hidden size as `dim`. FLUX.2's config has only the size of one head.
    all_heads_size = n_heads * transformer_size("attention_head_dim", default=128)
    hidden_size = transformer_size("dim", default=all_heads_size)
    # The VAE's decoder reaches full resolution with the channel count of the second block, e.g. 256 of [128, 256, 512].
    channels = component_config(config, "vae").get("block_out_channels")
    vae_channels = parse_optional_size(channels[1]) if isinstance(channels, list) and len(channels) > 1 else None
    text_vocab_size = parse_optional_size(component_config(config, "text_encoder").get("vocab_size"))
    return ModelCard(
        model_id=model_id,
        n_layers=n_layers + transformer_size("num_single_layers", default=0),
        hidden_size=hidden_size,
        n_heads=n_heads,
        n_kv_heads=n_heads,
        head_dim=max(1, hidden_size // n_heads),
        vocab_size=text_vocab_size or _DEFAULT_TEXT_VOCAB_SIZE,
        storage_bytes=storage_bytes,
        embedding_bytes=0,
        context_length=MAX_IMAGE_PIXELS // PATCH_SIZE**2,
        family=FAMILY_BY_PIPELINE.get(pipeline, pipeline[:64]),
        inner_size=vae_channels or _DEFAULT_VAE_CHANNELS,  # A diffusion card reuses this field for the VAE.
        splittable=False,
        capabilities=("image", "image_edit"),
    )


def diffusion_workspace_bytes(card: ModelCard, image_tokens: int, *, on_cpu: bool) -> int:
    """Estimate the peak size of the activations for one image: the largest stage, in float32."""
    # A FLUX.2 edit also attends to the tokens of the source image.
    n_images = 2 if card.family == FLUX2 else 1
    n_tokens = n_images * image_tokens + MAX_PROMPT_TOKENS
    # Each stage holds several arrays of its largest size at once. The leading factors estimate how many.
    transformer_values = 24 * n_tokens * card.hidden_size
    feature_map_values = (card.inner_size or 1) * image_tokens * PATCH_SIZE**2  # the VAE's channels times the pixels
    vae_conv_values = 5 * feature_map_values
    if on_cpu:  # Only this backend materializes the transformer's scores, and unfolds the input of 3x3 convolutions.
        transformer_values += 2 * card.n_heads * n_tokens**2
        vae_conv_values += 3 * 3 * feature_map_values
    latent_pixels = 4 * image_tokens  # A token is a 2x2 patch of the latent image.
    vae_attention_values = 2 * latent_pixels**2
    return 4 * max(transformer_values, vae_conv_values, vae_attention_values)
