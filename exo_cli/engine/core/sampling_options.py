"""The sampling options, declared once.

The flags of `exo chat`, `exo batch` and `exo models add`, `/set parameter`, Modelfile parameters, the defaults in a
model's files and the fields of `Sampling` all derive from the class below. Like those in `placement_options`, it is a
plain mixin, because short commands cannot afford to import pydantic.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, cast

from exo_cli.engine.core.options import HelpGroup, Option, collect_options


@dataclass(frozen=True, slots=True)
class SamplingOption(Option):
    """The description of one sampling option.

    Attributes:
        builtin_default: The value that applies if neither the request, its preset nor the model sets one.
        ollama_name: Ollama's name for the option, if it differs.
        gguf_key: The GGUF metadata key, after `general.sampling.`, that holds the model's default.
        in_generation_config: Whether the model's default is read from generation_config.json.
    """

    group: HelpGroup = "Sampling"
    builtin_default: float | None = None
    ollama_name: str | None = None
    gguf_key: str | None = None
    in_generation_config: bool = False

    def describe_default(self) -> str | None:
        return self.default_help or f"the model's, else {self.builtin_default}"


class SamplingOptions:
    """The options that a request or a preset may set. None leaves an option to its default."""

    temperature: Annotated[
        float | None,
        SamplingOption(
            "--temperature",
            "Sampling temperature; 0 is greedy decoding.",
            metavar="T",
            minimum=0,
            maximum=10,
            builtin_default=0.7,
            gguf_key="temp",
            in_generation_config=True,
            always_stored=True,
        ),
    ]
    top_p: Annotated[
        float | None,
        SamplingOption(
            "--top-p",
            "Nucleus sampling threshold; 1 disables it.",
            metavar="P",
            exclusive_minimum=0,
            maximum=1,
            builtin_default=1.0,
            gguf_key="top_p",
            in_generation_config=True,
            always_stored=True,
        ),
    ]
    top_k: Annotated[
        int | None,
        SamplingOption(
            "--top-k",
            "Sample from the N most likely tokens; 0 disables it.",
            metavar="N",
            minimum=0,
            builtin_default=0,
            gguf_key="top_k",
            in_generation_config=True,
            always_stored=True,
        ),
    ]
    min_p: Annotated[
        float | None,
        SamplingOption(
            "--min-p",
            "Minimum probability relative to the most likely token; 0 disables it.",
            metavar="P",
            minimum=0,
            maximum=1,
            builtin_default=0.0,
            gguf_key="min_p",
            in_generation_config=True,
            always_stored=True,
        ),
    ]
    repetition_penalty: Annotated[
        float | None,
        SamplingOption(
            "--repetition-penalty",
            "Values above 1 penalize recent prompt and response tokens.",
            metavar="P",
            exclusive_minimum=0,
            maximum=10,
            builtin_default=1.0,
            ollama_name="repeat_penalty",
            gguf_key="penalty_repeat",
            in_generation_config=True,
            always_stored=True,
        ),
    ]
    repetition_context: Annotated[
        int | None,
        SamplingOption(
            "--repetition-context",
            "Number of recent tokens that the repetition penalty covers.",
            metavar="N",
            minimum=1,
            builtin_default=64,
            ollama_name="repeat_last_n",
            gguf_key="penalty_last_n",
            always_stored=True,
        ),
    ]
    presence_penalty: Annotated[
        float | None,
        SamplingOption(
            "--presence-penalty",
            "Penalize tokens that already appear in the response.",
            metavar="P",
            minimum=-2,
            maximum=2,
            builtin_default=0.0,
            in_generation_config=True,
            always_stored=True,
        ),
    ]
    frequency_penalty: Annotated[
        float | None,
        SamplingOption(
            "--frequency-penalty",
            "Penalize tokens by how often they appear in the response.",
            metavar="P",
            minimum=-2,
            maximum=2,
            builtin_default=0.0,
            in_generation_config=True,
            always_stored=True,
        ),
    ]
    max_tokens: Annotated[
        int | None,
        SamplingOption(
            "--max-tokens",
            "Maximum number of tokens to generate, including reasoning.",
            "Response",
            metavar="N",
            minimum=1,
            default_help="the remaining context",
            ollama_name="num_predict",
            always_stored=True,
        ),
    ]
    loop_tolerance: Annotated[
        float | None,
        SamplingOption(
            "--loop-tolerance",
            "Scale the amount of repetition after which a loop is ended; 0 never ends one.",
            "Response",
            metavar="FACTOR",
            minimum=0,
            maximum=1000,
            default_help="1",
        ),
    ]
    seed: Annotated[
        int | None,
        SamplingOption(
            "--seed",
            "Random seed for reproducible sampling.",
            metavar="N",
            minimum=0,
            maximum=2**32 - 1,
            default_help="random",
            always_stored=True,
        ),
    ]


SAMPLING_OPTIONS = cast("Mapping[str, SamplingOption]", collect_options(SamplingOptions))
