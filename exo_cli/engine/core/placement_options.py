"""The options of a placement, declared once.

Flags, RPC parameters, placement file keys, presets, hints, JSON keys and the fields of `PlaceInstance` and `Instance`
all derive from the classes below. The class that declares an option decides how far it travels. They are plain mixins,
because short commands cannot afford to import pydantic; `OptionsModel` turns them into validated fields.
"""

from collections.abc import Mapping
from functools import cache
from typing import Annotated, Any, Literal

from exo_cli.engine.core.options import Option, collect_options
from exo_cli.engine.core.strategies import AUTO_STRATEGY, STRATEGIES

Transport = Literal["tls", "tcp", "rdma"]
"""How ranks exchange activations. Without a choice, they use TLS where they can."""
ProcessorKind = Literal["cpu", "gpu"]
DRAFT_KEYWORDS = ("lookup", "mtp", "none")


def _action(flag: str, help_text: str, *, always_stored: bool = False) -> Option:
    """Describe a switch that affects one call, and so has no place in a file of desired state."""
    return Option(flag, help_text, "Scheduling", default=False, in_files=False, always_stored=always_stored)


class EngineOptions:
    """Options that presets can hold, instances store, and engines read from `EngineConfig.instance`."""

    kv_bits: Annotated[
        Literal[4, 8] | None,
        Option("--kv-bits", "Quantize the KV cache to this many bits."),
    ]
    draft: Annotated[
        str | None,
        Option(
            "--draft",
            "Speculative decoding: a draft model or head, lookup (prompt lookup), mtp (the model's own head) or none.",
            metavar="MODEL",
            default_help="lookup or a GGUF file's head, where they pay",
            keywords=DRAFT_KEYWORDS,
        ),
    ]
    adapter: Annotated[
        str | None,
        Option(
            "--adapter",
            "Apply a LoRA adapter (PEFT or mlx-lm) and serve the model under the adapter's name.",
            metavar="MODEL",
        ),
    ]


class InstanceOptions(EngineOptions):
    """Options that an instance stores and passes on to its replacements. An unset one matches any instance."""

    transport: Annotated[
        Transport | None,
        Option(
            "--transport",
            "How the nodes of a split model exchange activations. Only tls is encrypted.",
            "Sharding",
            default_help="tls",
        ),
    ]
    mmap_experts: Annotated[
        bool,
        Option(
            "--mmap-experts",
            "Leave the experts that do not fit in memory on disk, which is much slower. Needs a GGUF file.",
            default=False,
        ),
    ]
    threads: Annotated[
        int | None,
        Option(
            "--cpu-threads",
            "CPU threads of each of the model's runners.",
            metavar="N",
            default_help="the node's --threads",
            minimum=1,
            maximum=1024,
        ),
    ]
    batch_tokens: Annotated[
        int | None,
        Option(
            "--prefill-batch",
            "Prompt tokens that llama.cpp computes at once. Larger batches need more memory.",
            metavar="N",
            default_help="512 on a CPU with enough memory, 512 to 8192 on a GPU",
            minimum=32,
            maximum=8192,
        ),
    ]
    processor: Annotated[
        ProcessorKind | None,
        Option(
            "--processor",
            "Run llama.cpp only on the CPU, or use a GPU even if it is a slow integrated one.",
            default_help="any GPU that is faster than the CPU",
        ),
    ]
    expert_cache: Annotated[
        bool | None,
        Option(
            "--expert-cache",
            "Keep all experts in RAM, and cache the recently used ones on the card. Needs a GGUF file.",
            default_help="on for one NVIDIA card, if the RAM holds all experts",
        ),
    ]
    expert_cpu_percent: Annotated[
        int | None,
        Option(
            "--expert-cpu-share",
            "Compute this share of the expert cache's misses on the CPU, instead of uploading them. Implies the cache.",
            metavar="PERCENT",
            default_help="none, unless tuning chose one",
            minimum=1,
            maximum=100,
        ),
    ]

    @property
    def wants_expert_cache(self) -> bool:
        """Whether the options ask for an expert cache. `--no-expert-cache` overrides a tuned share."""
        return bool(self.expert_cpu_percent) if self.expert_cache is None else self.expert_cache


class PresetOptions(EngineOptions):
    """The placement options of a preset."""

    context_tokens: Annotated[
        int | None,
        Option(
            "--context",
            "Context length in tokens, e.g. 8192 or 32k.",
            metavar="TOKENS",
            default_help="the model's, as memory allows",
            minimum=1,
            always_stored=True,
        ),
    ]


class PlacementOptions(InstanceOptions, PresetOptions):
    """All options, as the `place` RPC takes them: nodes and models are names, and a keep-alive of 0 means forever."""

    engine: Annotated[
        str | None,
        Option(
            "--engine",
            "Inference engine: mlx, or llamacpp for a GGUF file.",
            metavar="NAME",
            default_help="the node's setting, else auto",
            always_stored=True,
        ),
    ]
    min_nodes: Annotated[
        int,
        Option(
            "--min-nodes",
            "Minimum number of nodes to use.",
            "Sharding",
            "N",
            minimum=1,
            maximum=1024,
            default=1,
            always_stored=True,
        ),
    ]
    nodes: Annotated[
        tuple[str, ...],
        Option(
            "--nodes",
            "Candidate nodes, in order of preference.",
            "Sharding",
            "NODE,NODE",
            default=(),
            always_stored=True,
        ),
    ]
    layers: Annotated[
        tuple[int, ...] | None,
        Option(
            "--layers",
            "Exact nodes and their layer counts, or their tensor shares.",
            "Sharding",
            "NODE=N,...",
            always_stored=True,
        ),
    ]
    strategy: Annotated[
        str | None,
        Option(
            "--strategy",
            "Sharding strategy; auto also splits a model that fits one node, if that is faster.",
            "Sharding",
            default=AUTO_STRATEGY,
            choices=(*STRATEGIES, AUTO_STRATEGY),
            always_stored=True,
        ),
    ]
    new: Annotated[bool, _action("--new", "Add a replica.", always_stored=True)]
    evict: Annotated[
        bool, _action("--evict", "Evict idle instances if memory is short, least used first.", always_stored=True)
    ]
    force: Annotated[
        bool, _action("--force", "Place even if memory is insufficient, with a warning.", always_stored=True)
    ]
    overcommit: Annotated[
        bool,
        _action("--overcommit", "For this load, let macOS compress or swap other programs to make room."),
    ]
    keep_alive_seconds: Annotated[
        int | None,
        Option(
            "--keep-alive",
            "Idle time before the model is unloaded, e.g. 90s, 10m, 1h or forever.",
            "Scheduling",
            "TIME",
            default_help="the node's setting, else forever",
            always_stored=True,
        ),
    ]
    pin: Annotated[
        bool | None,
        Option(
            "--pin",
            "Let no other model evict this one, and no HTTP client unload it.",
            "Scheduling",
            default_help="no-pin",
        ),
    ]
    reschedule: Annotated[
        bool,
        Option(
            "--reschedule",
            "Place a new instance again after it loses a node.",
            "Scheduling",
            default=True,
            always_stored=True,
        ),
    ]


# The options that say the most about a placement come first in suggested commands.
_HINT_ORDER = (
    "layers", "nodes", "min_nodes", "strategy", "engine", "context_tokens", "transport", "kv_bits", "draft",
    "keep_alive_seconds", "new", "evict",
)  # fmt: skip


@cache
def options_of(scope: type) -> Mapping[str, Option]:
    """Return the options of a class by field name, in the order in which hints name them."""
    options = collect_options(scope)
    ordered_keys = (*_HINT_ORDER, *options)  # A repeated key keeps its first position.
    return {key: options[key] for key in ordered_keys if key in options}


def option_values(source: EngineOptions, scope: type) -> dict[str, Any]:
    """Return the options of `scope` that are set in a command, instance or preset."""
    values: dict[str, Any] = {}
    for key, option in options_of(scope).items():
        value = getattr(source, key)
        if option.is_set(value):
            values[key] = value
    return values
