"""Encoders, which embed and rerank text."""

from exo_cli.engine.core.models.families.record import ConfigRules, EmbeddingModel, Family

# RoBERTa's positions start after its padding index.
_ROBERTA = EmbeddingModel("xlm_roberta", is_encoder=True, reserved_positions=2)

FAMILIES = (
    Family("bert", embeddings={"bert": EmbeddingModel("bert", is_encoder=True)}),
    Family(
        "modernbert",
        config=ConfigRules(renamed={"global_rope_theta": "rope_theta", "local_rope_theta": "rope_local_base_freq"}),
        embeddings={"modernbert": EmbeddingModel("modernbert", is_encoder=True)},
    ),
    Family("roberta", embeddings={"roberta": _ROBERTA, "xlm-roberta": _ROBERTA}),
)
