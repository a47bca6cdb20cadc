"""A pytest plugin that installs what the selected tests name in `@pytest.mark.needs`, before the first one starts.

Everything goes into build/, except Debian packages. While such a test and its fixtures run, an environment variable
holds the path of each prerequisite. Set that variable yourself to use another copy.
"""

import os
import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from filelock import FileLock

from tests.support.system_requirements import skip_for_lack_of

ROOT = Path(__file__).parents[2]
BUILD_DIR = ROOT / "build"
NPM_AGENTS = ("@anthropic-ai/claude-code@2.1.358", "@openai/codex@0.177.3", "opencode-ai@1.19.5")
NPM_AI_SDK = (
    "ai@7.1.27",
    "@ai-sdk/anthropic@4.0.129",
    "@ai-sdk/openai@4.0.145",
    "@ai-sdk/openai-compatible@3.0.112",
    "zod@4.7.4",
)
AIDER, LM_EVAL, TORCH = "aider-chat==0.86.2", "lm-eval[api,hf]==0.4.13", "torch==2.13.0"
INSTALL_SECONDS = 2 * 3600
_VARIABLES = pytest.StashKey[dict[str, dict[str, str]]]()
_ERRORS = pytest.StashKey[dict[str, Exception]]()


class UnavailableError(Exception):
    """A prerequisite is missing, and cannot be installed on this machine."""


def run(*command):
    """Return the output of an installation step. Raises UnavailableError if its program is missing."""
    try:
        output = subprocess.check_output(command, cwd=ROOT, stdin=subprocess.DEVNULL, timeout=INSTALL_SECONDS)
    except FileNotFoundError as error:
        raise UnavailableError(str(error)) from error
    return output.decode().strip()


def require_root():
    if sys.platform != "linux" or os.geteuid() != 0:
        raise UnavailableError("needs root on Linux")


def require_api_specifications():
    raise UnavailableError(
        "set EXO_TEST_API_SPECS to the folder that tests/clients/test_api_specifications.py describes"
    )


def install_debian_packages(package_by_program):
    missing = sorted({package for program, package in package_by_program.items() if not shutil.which(program)})
    if not missing:
        return
    if os.geteuid() != 0 or not shutil.which("apt-get"):
        raise UnavailableError(f"needs the Debian packages {' '.join(missing)}")
    run("apt-get", "update")
    run("env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "install", "--yes", "--no-install-recommends", *missing)


def install_conda_package(prefix, package):
    folders = ("--root-prefix", BUILD_DIR / "micromamba", "--prefix", prefix)
    run(
        "micromamba", "create", "--quiet", "--yes", *folders, "--override-channels", "--channel", "conda-forge", package
    )


def install_python_packages(venv_name, *packages, python=sys.executable):
    """Install packages into an environment of their own, and return the folder of its programs."""
    programs = BUILD_DIR / venv_name / "bin"
    if not (programs / "pip").exists() or (programs / "python").resolve() != Path(python).resolve():
        run(python, "-m", "venv", "--clear", programs.parent)
    run(programs / "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile", *packages)
    return programs


def install_fault_tools():
    """Root and the programs that create and break namespaces, cgroups and file systems, or check a remedy."""
    require_root()
    install_debian_packages(
        {"ip": "iproute2", "nft": "nftables", "mkfs.ext4": "e2fsprogs", "cc": "gcc", "zsh": "zsh", "strace": "strace"}
    )


def install_qemu():
    install_debian_packages(
        {
            "qemu-system-x86_64": "qemu-system-x86",
            "qemu-img": "qemu-utils",
            "debootstrap": "debootstrap",
            "ssh": "openssh-client",
        }
    )


def install_libreoffice():
    install_debian_packages({"soffice": "libreoffice-calc-nogui"})


def install_aider():
    python = BUILD_DIR / "python3.12" / "bin" / "python"  # The newest that aider supports.
    if not python.exists():
        install_conda_package(python.parents[1], "python=3.12")
    return install_python_packages("aider", AIDER, python=python) / "aider"


def install_npm_packages(folder_name, *packages):
    """Install packages into a folder of their own, and return its node_modules."""
    folder = BUILD_DIR / folder_name
    run("npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", folder, *packages)
    return folder / "node_modules"


def install_ai_sdk():
    return install_npm_packages("ai-sdk", *NPM_AI_SDK)


def install_agents():
    programs = install_npm_packages("agents", *NPM_AGENTS) / ".bin"
    # The agents run without the caller's PATH.
    for program in (install_aider(), Path(shutil.which("node"))):
        (programs / program.name).unlink(missing_ok=True)
        (programs / program.name).symlink_to(program)
    return programs


def download_llama_source():
    return run(sys.executable, "tools/llama-server/build.py", "--source")


def build_llama_with_rpc():
    return Path(run(sys.executable, "tools/llama-server/build.py")).parent


def install_torch():
    return install_python_packages("oracle", TORCH, f"transformers=={version('transformers')}") / "python"


def install_lm_eval():
    return install_python_packages("lm-eval", TORCH, LM_EVAL) / "lm_eval"


def install_ollama():
    prefix = BUILD_DIR / "ollama"
    if not (prefix / "bin" / "ollama").exists():
        install_conda_package(prefix, "ollama=*=cpu*")
    return prefix / "bin" / "ollama"


INSTALLERS = {
    "root": (install_fault_tools, None),
    "qemu": (install_qemu, None),
    "libreoffice": (install_libreoffice, None),
    "agents": (install_agents, "EXO_TEST_AGENTS"),
    "ai-sdk": (install_ai_sdk, "EXO_TEST_AI_SDK"),
    "llama-source": (download_llama_source, "LLAMA_CPP_SOURCE"),
    "llama-rpc": (build_llama_with_rpc, "LLAMACPP_PREFIX"),
    "torch": (install_torch, "TORCH_PYTHON"),
    "lm-eval": (install_lm_eval, "LM_EVAL"),
    "ollama": (install_ollama, "OLLAMA"),
    "api-specifications": (require_api_specifications, "EXO_TEST_API_SPECS"),
}
"""The installer of each prerequisite, and the environment variable that tells the tests the path that it returns."""


def install(name):
    """Install a prerequisite unless its variable is set, and return the variables to add. Raises UnavailableError."""
    installer, variable = INSTALLERS[name]
    if variable and os.environ.get(variable):
        return {}
    BUILD_DIR.mkdir(exist_ok=True)
    with FileLock(BUILD_DIR / f"{name}.lock"):  # Every xdist worker installs.
        path = installer()
    return {variable: str(path)} if variable else {}


def list_needs(item):
    return [name for marker in item.iter_markers("needs") for name in marker.args]


def pytest_collection_finish(session):
    """Install here, where no test's time limit applies."""
    variables = session.config.stash[_VARIABLES] = {}
    errors = session.config.stash[_ERRORS] = {}
    if session.config.option.collectonly:
        return
    for name in sorted({name for item in session.items for name in list_needs(item)}):
        try:
            variables[name] = install(name)
        except (UnavailableError, subprocess.SubprocessError) as error:
            errors[name] = error


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with pytest.MonkeyPatch.context() as patch:
        for name in list_needs(item):
            for variable, path in item.config.stash[_VARIABLES].get(name, {}).items():
                patch.setenv(variable, path)
        return (yield)


@pytest.hookimpl(tryfirst=True)  # before any fixture
def pytest_runtest_setup(item):
    """Skip a test whose prerequisite this machine cannot have, but fail it if the installation went wrong."""
    for name in list_needs(item):
        if error := item.config.stash[_ERRORS].get(name):
            if isinstance(error, UnavailableError):
                skip_for_lack_of(f"{name}: {error}")
            pytest.fail(f"not run: needs {name}: {error}")
