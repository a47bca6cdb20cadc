"""Import mlx-vlm submodules without running the package's `__init__`.

That file imports transformers and every generation loop. OpenCV, which needs libGL on Linux, is imported only by the
video code and a few models.
"""

import os
import sys
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from typing import Any

from exo_cli.engine.inference import EngineError
from exo_cli.engine.system.installation import install_command


def import_mlx_vlm(name: str) -> Any:
    """Import `mlx_vlm.<name>`. Raises EngineError if the extra or a library that the module needs is missing."""
    if "mlx_vlm" not in sys.modules:
        if (spec := find_spec("mlx_vlm")) is None:
            raise EngineError(f"the multimodal extra is not installed: {install_command('multimodal')}", "no_backend")
        # Otherwise transformers warns that PyTorch is missing.
        os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")
        sys.modules["mlx_vlm"] = module_from_spec(spec)
    try:
        return import_module(f"mlx_vlm.{name}")
    except ImportError as error:
        raise EngineError(f"cannot import mlx_vlm.{name}: {error}", "no_backend") from error
