"""The environment variables that configure a node that a command creates: a service or an on-demand node."""

from collections.abc import Mapping

SETTINGS_ENV = "EXO_ON_DEMAND_SETTINGS"
STARTER_ENV = "EXO_ON_DEMAND_STARTER"
"""The PID of the command that started a node on demand."""
_PROXY_ENV_VARS = ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY")
_URL_ENV_VARS = ("HF_ENDPOINT", *_PROXY_ENV_VARS, *map(str.lower, _PROXY_ENV_VARS))
# Service files and the service manager's status output are not private, so no secret may be listed here.
_INHERITED_ENV_VARS = (
    "EXO_HOME",
    "XDG_CACHE_HOME",
    "XDG_CONFIG_HOME",
    "XDG_DATA_HOME",
    "XDG_STATE_HOME",
    "HF_HOME",
    *_URL_ENV_VARS,
    "HF_HUB_CACHE",
    "HF_HUB_DISABLE_XET",
    "HF_HUB_OFFLINE",
    "HF_TOKEN_PATH",
    "HF_XET_CACHE",
    "EXO_ALLOW_SLEEP",
    "EXO_DEFAULT_MODELS_DIR",
    "EXO_GRAPH_DUMP_DIR",
    "EXO_KERNEL_CACHE",
    "EXO_MODELS_DIRS",
    "EXO_MODELS_READ_ONLY_DIRS",
    "OLLAMA_MODELS",
    "EXO_NO_GRAPH_CAPTURE",
    "EXO_NO_WIRED_MEMORY",
    "EXO_OFFLINE",
    "EXO_RING_SECONDS",
    "EXO_SKIP_MODEL_CHECK",
    "EXO_SKIP_SPEED_PROBE",
    "EXO_STALL_SECONDS",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
    "CUDA_HOME",
    "CUDA_PATH",
    "CUDA_VISIBLE_DEVICES",
    "CUDA_DEVICE_ORDER",
    "HIP_VISIBLE_DEVICES",
    "ONEAPI_DEVICE_SELECTOR",
    "ROCR_VISIBLE_DEVICES",
    "VK_DRIVER_FILES",
    "VK_ICD_FILENAMES",
    "VK_ADD_DRIVER_FILES",
    "AMD_VULKAN_ICD",
    "RADV_PERFTEST",
    "HIP_PATH",
    "ROCM_PATH",
    "OCL_ICD_FILENAMES",
    "ZES_ENABLE_SYSMAN",
    "LD_LIBRARY_PATH",
    "DYLD_LIBRARY_PATH",
)
_INHERITED_ENV_PREFIXES = ("AGX_", "GGML_", "HSA_", "MLX_", "ROCBLAS_", "SYCL_", "UR_L0_")
# These configure an on-demand node too, but cannot be written to a service's file.
_PRIVATE_ENV_VARS = ("HF_TOKEN", *_URL_ENV_VARS, "EXO_ENGINE", "EXO_LLAMA_SERVER", "EXO_EMULATE_GPU")
_SESSION_ENV_VARS = ("PATH", "HOME", "USER", "LOGNAME", "LANG", "TZ", "DBUS_SESSION_BUS_ADDRESS", "TIKTOKEN_CACHE_DIR")
_SESSION_ENV_PREFIXES = (
    *("EXO_", "HF_", "XDG_", "LC_", "PYTHON", "LD_", "DYLD_", "WSL", "LLAMA_ARG_"),
    *("CUDA_", "NVIDIA_", "VK_", "OMP_", "OPENBLAS_"),
)
_SOURCE_ENV_PREFIXES = ("HF_", "EXO_OFFLINE", "EXO_MODELS_", "EXO_DEFAULT_MODELS_DIR", "OLLAMA_MODELS")


def withheld_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the set variables that a service must not inherit: the Hugging Face token, and URLs with a login."""
    urls_with_login = [key for key in _URL_ENV_VARS if "@" in environment.get(key, "")]
    return ["HF_TOKEN", *urls_with_login] if environment.get("HF_TOKEN") else urls_with_login


def select_service_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that configure a node and hold no secret."""
    withheld = withheld_variables(environment)
    prefixed_keys = sorted(key for key in environment if key.startswith(_INHERITED_ENV_PREFIXES))
    settings = [key for key in prefixed_keys if not key.endswith("_KEY")]  # MLX_VLM_SERVER_API_KEY is a secret.
    keys = (*_INHERITED_ENV_VARS, *settings)
    return {key: environment[key] for key in keys if _is_set(key, environment) and key not in withheld}


def _is_set(name: str, environment: Mapping[str, str]) -> bool:
    """Return whether a variable has an effect. An empty one has none, except that an empty list of GPUs hides all."""
    if name.endswith("_VISIBLE_DEVICES"):
        return name in environment
    return bool(environment.get(name))


def select_setting_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables whose change outdates an on-demand node."""
    private = {key: environment[key] for key in _PRIVATE_ENV_VARS if environment.get(key)}
    variables = select_service_variables(environment) | private
    # `exo launch` extends the list of hosts without a proxy, and its agent may run exo.
    return {key: value for key, value in variables.items() if key.upper() != "NO_PROXY"}


def select_minimal_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return what an on-demand node inherits. It outlives its command, so it gets no `TMPDIR` or unrelated secret."""
    names = {*select_service_variables(environment), *_PRIVATE_ENV_VARS, *_SESSION_ENV_VARS}
    return {key: value for key, value in environment.items() if key in names or key.startswith(_SESSION_ENV_PREFIXES)}


def is_source_variable(name: str) -> bool:
    """Return whether a variable decides where models come from, so that no command may run without its own value."""
    return name.startswith(_SOURCE_ENV_PREFIXES) or name in _URL_ENV_VARS
