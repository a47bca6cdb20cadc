"""The dependencies of which exo accepts only one version, because it relies on their internals.

Another version may rename what a patch looks for, or fix what a patch corrects. The patch would then do nothing or
correct twice, without an error. Installing another package can replace a pinned one, so each is checked before use.
"""

from functools import cache

from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.system.software.installation import pip_command

PINNED_VERSIONS = {
    "hypercorn": "0.19.2",
    "mlx-lm": "0.32.2",
    "mlx-vlm": "0.8.6",
    "pynng": "0.9.0",
}
"""As in `pyproject.toml`."""


@cache
def check_pinned_version(package: str) -> None:
    """Raise FailedError unless the installed version of a package is the pinned one."""
    from importlib.metadata import PackageNotFoundError, version

    pinned = PINNED_VERSIONS[package]
    try:
        installed = version(package).partition("+")[0]  # A suffix such as `+cu128` names a build of the same source.
    except PackageNotFoundError:
        installed = "unknown"
    if installed != pinned:
        message = f"exo needs {package} {pinned}, but the installed version is {installed}"
        raise FailedError(message, pip_command("install", f"{package}=={pinned}"))
