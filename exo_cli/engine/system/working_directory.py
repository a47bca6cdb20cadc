"""A node runs in the root directory, so that the one where it was started can be deleted or ejected."""

import os
from collections.abc import Mapping

# EXO_HOME, the lists of model directories and the XDG variables must be absolute anyway.
_PATH_VARIABLES = (
    *("EXO_DEFAULT_MODELS_DIR", "EXO_NODE_START_API_KEY_FILE", "EXO_NODE_START_RECORD", "OLLAMA_MODELS"),
    *("EXO_SERVE_API_KEY_FILE", "EXO_SERVE_TLS_CERT", "EXO_SERVE_TLS_KEY", "TIKTOKEN_CACHE_DIR", "TMPDIR"),
    *("HF_HOME", "HF_HUB_CACHE", "HF_TOKEN_PATH", "HF_XET_CACHE", "SSL_CERT_FILE"),
    *("CUDA_HOME", "CUDA_PATH", "HIP_PATH", "ROCM_PATH", "GGML_BACKEND_PATH"),
)
_PATH_LIST_VARIABLES = ("PATH", "PYTHONPATH", "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH", "SSL_CERT_DIR")
_SEARCHED_NAME_VARIABLES = (
    *("EXO_LLAMA_SERVER", "EXO_NODE_START_LLAMA_SERVER", "LD_PRELOAD"),
    *("VK_DRIVER_FILES", "VK_ICD_FILENAMES", "VK_ADD_DRIVER_FILES", "OCL_ICD_FILENAMES"),
)
"""In these, only an entry with a slash is a path. Any other is a name that is searched for."""


def leave_working_directory() -> None:
    """Change to the root directory, and keep the meaning of the relative paths in this process's environment."""
    os.environ.update(make_paths_absolute(os.environ))
    os.chdir("/")


def make_paths_absolute(environment: Mapping[str, str]) -> dict[str, str]:
    """Return `environment` as it must be for a node in another working directory."""
    result = dict(environment)
    for name, value in environment.items():
        entries = value.split(os.pathsep)
        if name in _PATH_VARIABLES:
            result[name] = _resolve_entry(value)
        elif name in _PATH_LIST_VARIABLES:
            result[name] = os.pathsep.join(map(_resolve_entry, entries))
        elif name in _SEARCHED_NAME_VARIABLES:
            result[name] = os.pathsep.join(_resolve_entry(entry) if os.sep in entry else entry for entry in entries)
    return result


def _resolve_entry(path: str) -> str:
    if not path or path.startswith(("/", "~", "$")):  # The variable's reader may expand `~` or `$ORIGIN`.
        return path
    return make_absolute(path)


def make_absolute(path: str | os.PathLike[str]) -> str:
    """Return an absolute path that outlasts the working directory. `Path.absolute` would keep a leading `..`."""
    return os.path.abspath(path)  # noqa: PTH100
