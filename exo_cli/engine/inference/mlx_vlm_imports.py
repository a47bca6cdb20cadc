"""Import mlx-vlm submodules without running the package's `__init__`.

That file imports transformers and every generation loop. OpenCV, which needs libGL on Linux, is imported only by the
video code and a few models.
"""

import os
from importlib import import_module
from typing import Any

from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.inference import EngineError, patches
from exo_cli.engine.system.software.installation import install_command


def import_mlx_vlm(name: str) -> Any:
    """Import `mlx_vlm.<name>`. Raises EngineError if the extra or a library that the module needs is missing."""
    if not patches.defer_package_init("mlx_vlm"):
        message = f"the multimodal extra is not installed: {install_command('multimodal')}"
        raise EngineError(message, "no_backend", cause=FailureCause.INSTALLATION)
    patches.require_pinned_version("mlx-vlm")
    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")  # Otherwise transformers warns that PyTorch is missing.
    try:
        return import_module(f"mlx_vlm.{name}")
    except ImportError as error:
        raise EngineError(f"cannot import mlx_vlm.{name}: {error}", "no_backend") from error
