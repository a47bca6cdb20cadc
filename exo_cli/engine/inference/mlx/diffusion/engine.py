"""The diffusion engine: one image request at a time, on one node.

mlx-vlm renders an image in one blocking call, so the model runs in its own thread and `step` relays its outputs.
MLX streams belong to the thread that created them, so that thread also loads the model.
"""

import base64
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from queue import SimpleQueue

import mlx.core as mx

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.images import Image, ImageProgress
from exo_cli.engine.core.models.diffusion import diffusion_workspace_bytes
from exo_cli.engine.core.tasks import GenerationParams, ImageParams
from exo_cli.engine.inference import (
    Cancelled,
    EngineConfig,
    EngineError,
    EngineOutput,
    GenerationResult,
    LoadResult,
    OperationCancelledError,
    Progress,
    TextDelta,
)
from exo_cli.engine.inference.image_decoding import decode_image
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.allocator import limit_memory
from exo_cli.engine.inference.mlx.diffusion.inputs import as_file, resolve_size
from exo_cli.engine.inference.mlx.diffusion.pipeline import DiffusionPipeline
from exo_cli.engine.inference.mlx.mode_checks import check_device
from exo_cli.engine.inference.panics import convert_panics
from exo_cli.engine.system.random_ids import random_seed

MIN_CPU_KERNEL_BYTES = 256 << 20
"""Smaller models are fast enough on MLX's own CPU operations, which reproduce mlx-vlm's rounding."""


class DiffusionEngine:
    """An `Engine` for image generation and edits."""

    max_concurrent_requests, cache_bytes = 1, 0

    def __init__(self, config: EngineConfig, _argument: str = "") -> None:
        self._config = config
        self._thread = ThreadPoolExecutor(1, "diffusion")
        self._outputs: SimpleQueue[tuple[str, EngineOutput]] = SimpleQueue()
        self._pipeline: DiffusionPipeline | None = None

    def connect(self, ring: Sequence[str], rank: int) -> None:
        if len(ring) > 1:
            raise EngineError("the diffusion engine cannot split a model", "no_ring")

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        return self._thread.submit(self._load, model_path, on_progress, cancelled).result()

    def warmup(self, cancelled: Cancelled) -> None:
        """Skip the warm-up, which would take as long as an image."""

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        if not isinstance(params, ImageParams):
            raise EngineError("the diffusion engine only generates images", "unsupported")
        self._thread.submit(self._run_task, task_id, params, cancelled)

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Block until the running task has an output."""
        yield self._outputs.get()

    def skip(self) -> None:
        """Do nothing, because there are no other ranks to release."""

    def follow(self) -> None:
        """Raise EngineError, because there is only rank 0."""
        raise EngineError("the diffusion engine cannot split a model", "wrong_rank")

    def close(self) -> None:
        self._pipeline = None
        self._thread.shutdown()

    def _load(self, folder: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Load the pipeline on the model's thread, one weight at a time, to report progress and allow cancellation."""
        device.set_blas_threads(self._config.threads)
        check_device(self._config)
        if not device.on_gpu():
            mx.disable_compile()  # It needs a C++ compiler.
            mx.set_cache_limit(0)  # Freed activations would stay in the pool, beyond the reservation.
        card = self._config.instance.model_card
        pipeline = DiffusionPipeline(card, folder)
        weights = pipeline.weights()
        for index, weight in enumerate(weights, 1):
            if cancelled():
                raise OperationCancelledError("loading")
            mx.eval(weight)
            on_progress(card.n_layers * index // len(weights), card.n_layers)
        model_bytes = sum(weight.nbytes for weight in weights)
        if model_bytes >= MIN_CPU_KERNEL_BYTES and device.has_cpu_kernels():
            pipeline.use_cpu_kernels(self._config.threads)
        self._pipeline = pipeline
        device.wire_weights()
        limit_memory(diffusion_workspace_bytes(card, self._config.instance.context_tokens, on_cpu=False))
        return LoadResult(model_bytes)

    def _run_task(self, task_id: str, params: ImageParams, cancelled: Cancelled) -> None:
        """Render a request on the model's thread, and queue its result or error as its last output."""
        result: EngineOutput
        try:
            with convert_panics():
                result = self._render_images(task_id, params, cancelled)
        except OperationCancelledError:
            result = GenerationResult("cancelled")
        except Exception as error:
            result = error
        mx.clear_cache()
        self._outputs.put((task_id, result))

    def _render_images(self, task_id: str, params: ImageParams, cancelled: Cancelled) -> GenerationResult:
        """Render `n` images with consecutive seeds, so that each can be reproduced alone."""
        if (pipeline := self._pipeline) is None:
            raise EngineError("no model is loaded", "not_ready")

        def emit(output: EngineOutput) -> None:
            if cancelled():
                raise OperationCancelledError("generation")
            self._outputs.put((task_id, output))

        def report_step(image_number: int, step: int, steps: int) -> None:
            if params.report_progress:
                emit(ImageProgress(number=image_number, step=step, steps=steps))

        def reset_watchdog() -> None:
            emit(TextDelta("", 0))  # An empty delta shows the node that the runner is making progress.

        started_at = time.monotonic()
        prompt_tokens = 0
        source = decode_image(params.image) if params.image else None
        context_tokens = self._config.instance.context_tokens
        size = resolve_size(params.size, source.size if source else None, context_tokens, pipeline.min_side)
        first_seed = random_seed() if params.seed is None else params.seed
        for image_number in range(params.n):
            report_step(image_number, step=0, steps=0)  # The number of steps is not known yet.
            source_file = as_file(source) if source else nullcontext()
            seed = (first_seed + image_number) % 2**32
            on_step = partial(report_step, image_number)
            with source_file as source_path, pipeline.observe(on_block=reset_watchdog, on_step=on_step):
                png, prompt_tokens = pipeline.render(params, seed, size, source_path)
            emit(Image(number=image_number, data=base64.b64encode(png).decode()))
        usage = Usage(prompt_tokens=prompt_tokens, seconds=time.monotonic() - started_at)
        return GenerationResult("stop", usage, first_seed)
