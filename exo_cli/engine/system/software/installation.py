"""Shell commands that extend, repair or upgrade this installation, for use in hints.

exo-cli is not on PyPI, so each command names the source it was installed from (`direct_url.json`, PEP 610) and uses the
tool that installed it. Imports are deferred because only error paths need them.
"""

import json
import re
import shlex
import sys
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from exo_cli.engine.core.hints import Hint

PACKAGE = "exo-cli"
_BACKEND_EXTRAS = {"cpu", "cuda", "cuda13"}
_ALL_EXTRAS = {"cpu", "multimodal", "serve"}


def install_command(extra: str) -> str:
    """Return the command that adds an extra, such as `serve`, to this installation."""
    return _build_install_command({extra})


def backend_install_command() -> str:
    """Return the command that installs the MLX backend for this machine, or checks the driver that it needs."""
    from exo_cli.engine.system.gpu.nvidia import has_nvidia_driver, list_nvidia_cards, supports_mlx

    if sys.platform != "linux":
        return reinstall_command()
    cards = list_nvidia_cards()
    if find_mlx_cuda_build() and not cards:  # The cpu extra would overwrite that build.
        return Hint("nvidia-smi", "must list the card: install NVIDIA's driver, or reboot after its update")
    can_use_cuda = any(supports_mlx(card.compute_capability) for card in cards) if cards else has_nvidia_driver()
    return install_command("cuda" if can_use_cuda else "cpu")


def find_mlx_cuda_build() -> str | None:
    """Return the installed CUDA build of MLX as `PACKAGE-VERSION`, if there is one."""
    from importlib.metadata import PackageNotFoundError, version

    for package in ("mlx-cuda-12", "mlx-cuda-13"):
        with suppress(PackageNotFoundError):
            return f"{package}-{version(package)}"
    return None


def cpu_kernels_install_command() -> str:
    """Return the command that installs what the CPU kernels need. The cpu extra would replace a GPU backend."""
    command = pip_command("install", "--force-reinstall", "llvmlite", "patchelf", "scipy-openblas32")
    return Hint(command, "then restart the node")


def reinstall_command() -> str:
    """Return the command that reinstalls exo-cli from its source."""
    return _build_install_command(set(), reinstall=True)


def upgrade_command() -> str:
    """Return the command that upgrades exo-cli once its source has been updated."""
    return Hint(reinstall_command(), "from a newer version")


def pip_command(action: str, *arguments: str) -> str:
    """Return the equivalent of `pip ACTION ARGUMENTS` for this environment, which may have no pip."""
    if _installed_by_uv():
        return shlex.join(["uv", "pip", action, "--python", sys.executable, *arguments])
    if Path(sys.prefix, "pipx_metadata.json").is_file():
        return shlex.join(["pipx", "runpip", Path(sys.prefix).name, action, *arguments])
    return shlex.join([sys.executable, "-m", "pip", action, *arguments])


def hf_command(arguments: str) -> str:
    """Return a command of Hugging Face's CLI. It is installed with exo, but uv and pipx do not put it on PATH."""
    from shutil import which

    program = "hf" if which("hf") else str(Path(sys.executable).with_name("hf"))
    return f"{shlex.quote(program)} {arguments}"


def resolve_install_hint(hint: str) -> str:
    """Replace a node's generic install hint with a command that works here; return other hints unchanged.

    Placement rejections come from the pure core, which cannot inspect the installation.
    """
    match = re.fullmatch(r"pip install 'exo-cli\[(\w+)\]'", hint)
    if match is None:
        return hint
    command = backend_install_command() if match[1] in _BACKEND_EXTRAS else install_command(match[1])
    return Hint(command, "then restart the node")


def _build_install_command(extras: set[str], *, reinstall: bool = False) -> str:
    """Return the command that installs exo-cli with `extras` from the path or URL that it originally came from."""
    options: list[str] = []
    if reinstall:
        options += ["--reinstall-package", PACKAGE] if _installed_by_uv() else ["--force-reinstall"]

    # `uv tool install` removes whatever it is not given, so repeat the installed extras and plugins.
    tool_requirements = _uv_tool_requirements()  # Empty unless exo-cli is installed as a uv tool.
    for requirement in [*tool_requirements, *_list_added_plugins(tool_requirements)]:
        name = requirement["name"]
        installed_extras = set(requirement.get("extras", ()))
        if name == PACKAGE:
            extras = _merge_extras(installed_extras, added=extras)
        else:
            options += _plugin_options(name, installed_extras, requirement.get("specifier", ""))

    # If the source is unknown, install from ".", in a checkout whose path the user fills in.
    source = _source_arguments(PACKAGE, extras)
    options += source or [f".{_format_extras(extras)}"]
    command = shlex.join(["uv", "tool", "install", *options]) if tool_requirements else pip_command("install", *options)
    return command if source else f"cd PATH/TO/{PACKAGE} && {command}"


def _merge_extras(installed: set[str], added: set[str]) -> set[str]:
    if "all" in installed:
        installed = (installed - {"all"}) | _ALL_EXTRAS
    if added & _BACKEND_EXTRAS:  # MLX's backends ship the same library file, so a new one replaces the old.
        return added | (installed - _BACKEND_EXTRAS)
    return added | installed


def _plugin_options(name: str, extras: Collection[str], specifier: str) -> list[str]:
    """Return the options of `uv tool install` that keep a plugin, from its own source if that is known."""
    source = _source_arguments(name, extras)
    if not source:
        return ["--with", name + _format_extras(extras) + specifier]
    flag = "--with-editable" if source[0] == "--editable" else "--with"
    requirement = source[-1]
    return [flag, requirement]


def _source_arguments(package: str, extras: Collection[str]) -> list[str] | None:
    """Return the pip arguments that install `package` with `extras` from the path or URL in its `direct_url.json`.

    The result is `[REQUIREMENT]` or `["--editable", PATH]`, or None if the origin is unknown or has been deleted.
    """
    from urllib.parse import unquote, urlsplit

    try:
        origin = json.loads(_read_package_metadata(package, "direct_url.json"))
        url = origin["url"]
    except ValueError, KeyError, TypeError:
        return None
    subdirectory = origin.get("subdirectory", "")
    if vcs := origin.get("vcs_info"):  # A repository, which pip names like `git+URL@REVISION`.
        url = f"{vcs['vcs']}+{url}"
        if revision := vcs.get("requested_revision"):
            url += f"@{revision}"
    elif url.startswith("file:"):  # A local directory or archive, which pip names by its path.
        path = Path(unquote(urlsplit(url).path), subdirectory)
        editable = ["--editable"] if origin.get("dir_info", {}).get("editable") else []
        return [*editable, f"{path}{_format_extras(extras)}"] if path.exists() else None
    if subdirectory:
        url += f"#subdirectory={subdirectory}"
    return [f"{package}{_format_extras(extras)} @ {url}"]


def _format_extras(extras: Collection[str]) -> str:
    return f"[{','.join(sorted(extras))}]" if extras else ""


def _uv_tool_requirements() -> list[dict[str, Any]]:
    """Return the requirements in the receipt of `uv tool install`, or [] if this environment is not a uv tool."""
    import tomllib

    try:
        receipt = tomllib.loads(Path(sys.prefix, "uv-receipt.toml").read_text("utf-8"))
        return list(receipt["tool"]["requirements"])
    except OSError, ValueError, KeyError:
        return []


def _list_added_plugins(tool_requirements: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the plugins that `uv pip install` has added to a tool, which its receipt does not list."""
    from importlib.metadata import distributions

    if not tool_requirements:
        return []
    plugins = set[str]()
    for package in distributions():
        if any(entry.group.startswith("exo.") for entry in package.entry_points):
            plugins.add(re.sub(r"[-_.]+", "-", package.name).lower())  # The normalized name of PEP 503.
    in_receipt = {requirement["name"] for requirement in tool_requirements}
    return [{"name": name} for name in sorted(plugins - in_receipt)]


def _installed_by_uv() -> bool:
    return _read_package_metadata(PACKAGE, "INSTALLER").strip() == "uv"


def _read_package_metadata(package: str, filename: str) -> str:
    from importlib.metadata import PackageNotFoundError, distribution

    try:
        return distribution(package).read_text(filename) or ""
    except PackageNotFoundError:
        return ""
