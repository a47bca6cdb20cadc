"""Which cards and drivers the CUDA archives of llama.cpp's releases run on.

The architectures are the defaults of its `ggml-cuda/CMakeLists.txt`, which the release workflow keeps.
"""

from exo_cli.engine.system.gpu.gpus import Gpu

_FIRST_TOOLKIT_BY_CAPABILITY = {(8, 6): (12, 0), (8, 9): (12, 0), (12, 0): (12, 8), (10, 3): (12, 9), (12, 1): (12, 9)}
"""The cards that get machine code, with the first toolkit that builds it. For others, the driver compiles PTX."""
_FIRST_DRIVER_WITH_COMPRESSION = (12, 4)
"""Older drivers cannot read the archives' kernels, which are built with `-compress-mode`."""


def explain_cuda_mismatch(variant: str, gpu: Gpu) -> str | None:
    """Return what a build such as `cuda-12.8` needs and a card lacks, or None if it may run there.

    Machine code runs on any driver of the toolkit's major version. PTX needs a driver as new as the toolkit.
    """
    if gpu.compute_capability is None or gpu.cuda_version is None:
        return None
    major, minor = map(int, variant.removeprefix("cuda-").split("."))
    toolkit = major, minor
    min_capability = (7, 5) if major >= 13 else (5, 0)
    if gpu.compute_capability < min_capability:
        return f"compute capability {_format(min_capability)}, but {gpu.name} has {_format(gpu.compute_capability)}"
    first_toolkit = _FIRST_TOOLKIT_BY_CAPABILITY.get(gpu.compute_capability)
    has_machine_code = first_toolkit is not None and first_toolkit <= toolkit
    min_driver = max((major, 0), _FIRST_DRIVER_WITH_COMPRESSION) if has_machine_code else toolkit
    if gpu.cuda_version < min_driver:
        return f"a driver for CUDA {_format(min_driver)} on {gpu.name}, but this one has {_format(gpu.cuda_version)}"
    return None


def _format(version: tuple[int, int]) -> str:
    return ".".join(map(str, version))
