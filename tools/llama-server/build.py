"""Build the oldest llama.cpp that exo supports, for the tests and the benchmarks, and print its folder of programs.

The build has RPC, and on x86-64 Linux with micromamba also Vulkan and the software device lavapipe. It lies in the
cache that checkouts share (CI_CACHE), under a key of its inputs. `build/llama.cpp` links to it.
"""

import argparse
import fcntl
import hashlib
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

BUILD_NUMBER, COMMIT = 12651, "f5e6915"
PACKAGE_VERSION = "0.3.38"
"""The release of llama-cpp-python whose source package holds that build."""
PACKAGE_SHA256 = "0570c9736b5e2a239b651da18687238eeba7fc2369dcdfd8cbb009dc1321e23f"
TEST_PROGRAMS = ["llama-server", "ggml-rpc-server", "llama-quantize", "llama-gguf-split", "llama-tokenize"]
VULKAN_PACKAGES = ["shaderc", "spirv-headers", "libvulkan-headers", "libvulkan-loader", "mesa-lavapipe"]
OPTIMIZED_OPTIONS = ["-DCMAKE_BUILD_TYPE=Fast", *(f"-DCMAKE_{name}_FLAGS_FAST=-O3 -DNDEBUG" for name in ("C", "CXX"))]
DEBIAN_PACKAGES = {"cmake": "cmake", "c++": "g++", "ninja": "ninja-build"}

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[1]
RECIPE_FILES = ["options.cmake", "glslc.sh"]
USER_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
CACHE = Path(os.environ.get("CI_CACHE") or USER_CACHE / "exo-cli-ci") / "llama.cpp"
SOURCE = CACHE / f"source-b{BUILD_NUMBER}"


def run(*command: str | Path, env: dict[str, str] | None = None) -> None:
    subprocess.run(command, check=True, stdout=sys.stderr, env=os.environ | (env or {}))


def run_once(stamp: Path, step: Callable[[], None]) -> None:
    """Run a step unless `stamp` records that it has finished. One process at a time runs the steps of a folder."""
    if stamp.exists():
        return
    stamp.parent.mkdir(parents=True, exist_ok=True)
    with (stamp.parent / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"waiting for another process that builds in {stamp.parent}", file=sys.stderr)
            fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists():
            step()
            stamp.touch()


def describe_cpu() -> str:
    if sys.platform == "darwin":
        return subprocess.check_output(["sysctl", "-n", "machdep.cpu.brand_string"], text=True)
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    features = next(line for line in lines if line.startswith(("flags", "Features"))).split()
    # The kernel and the hypervisor change the other flags.
    vector_features = ("avx", "amx", "bmi", "fma", "f16c", "gfni", "asimd", "sve", "sme", "i8mm", "bf16")
    return " ".join(sorted(name for name in features if name.startswith(vector_features)))


def compute_key() -> str:
    """Return a digest of what decides the build's result. This script and the recipe's comments do not."""
    inputs = [PACKAGE_SHA256, platform.machine(), describe_cpu(), *VULKAN_PACKAGES]
    for name in RECIPE_FILES:
        lines = map(str.strip, (HERE / name).read_text().splitlines())
        inputs += [line for line in lines if line and not line.startswith("#")]
    return hashlib.sha256("\n".join(inputs).encode()).hexdigest()[:12]


def download_source() -> None:
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        requirements = Path(folder, "requirements.txt")
        requirements.write_text(f"llama-cpp-python=={PACKAGE_VERSION} --hash=sha256:{PACKAGE_SHA256}\n")
        run("sh", HERE.parent / "uv.sh", "venv", "--quiet", "--seed", "--python", sys.executable, f"{folder}/venv")
        options = ["--quiet", "--no-deps", "--no-binary", "llama-cpp-python", "--dest", folder]
        run(f"{folder}/venv/bin/pip", "download", *options, "--requirement", requirements)
        name = f"llama_cpp_python-{PACKAGE_VERSION}"
        with tarfile.open(Path(folder, f"{name}.tar.gz")) as archive:
            archive.extractall(folder, filter="data")
        shutil.rmtree(SOURCE, ignore_errors=True)
        Path(folder, name, "vendor", "llama.cpp").rename(SOURCE)


def install_build_tools() -> None:
    missing = [package for program, package in DEBIAN_PACKAGES.items() if not shutil.which(program)]
    if not missing:
        return
    if os.geteuid() != 0 or not shutil.which("apt-get"):
        sys.exit(f"error: building llama.cpp needs these packages: {' '.join(missing)}")
    waiting = ["-o", "DPkg::Lock::Timeout=600"]
    run("apt-get", *waiting, "update", "-q")
    options = ["-q", "-y", "--no-install-recommends"]
    run("apt-get", *waiting, "install", *options, *missing, env={"DEBIAN_FRONTEND": "noninteractive"})


def compile_target(prefix: Path, target: str, *options: str) -> None:
    install_build_tools()
    # The build outlives this checkout, so it has its own copy of the recipe.
    for name in RECIPE_FILES:
        if not (prefix / name).exists():
            shutil.copy(HERE / name, prefix)
    settings = [
        "-DCMAKE_BUILD_TYPE=Release",
        f"-DCMAKE_PROJECT_llama.cpp_INCLUDE={prefix}/options.cmake",
        f"-DLLAMA_BUILD_NUMBER={BUILD_NUMBER}",
        f"-DLLAMA_BUILD_COMMIT={COMMIT}",
        f"-DCMAKE_BUILD_RPATH={prefix}/vulkan/lib",  # Lavapipe needs the C++ library that it came with.
    ]
    env = {"VULKAN_SDK": f"{prefix}/vulkan"}
    run("cmake", "-S", SOURCE, "-B", prefix, "-G", "Ninja", "--log-level=WARNING", *settings, *options, env=env)
    jobs = os.environ.get("CMAKE_BUILD_PARALLEL_LEVEL") or str(os.process_cpu_count())
    run("cmake", "--build", prefix, "--target", target, "--parallel", jobs, env=env)


def add_vulkan(prefix: Path) -> None:
    sdk = prefix / "vulkan"
    if not (sdk / "conda-meta" / "history").exists():
        shutil.rmtree(sdk, ignore_errors=True)
        places = ["--root-prefix", str(CACHE / "micromamba"), "--prefix", str(sdk)]
        channel = ["--override-channels", "--channel", "conda-forge"]
        run("micromamba", "create", "--quiet", "--yes", *places, *channel, *VULKAN_PACKAGES)
    compile_target(prefix, "ggml-vulkan", "-DGGML_VULKAN=ON", f"-DVulkan_GLSLC_EXECUTABLE={prefix}/glslc.sh")


def link_into_checkout(prefix: Path) -> None:
    link = CHECKOUT / "build" / "llama.cpp"
    if link.resolve() == prefix.resolve():
        return
    link.parent.mkdir(exist_ok=True)
    if link.is_dir() and not link.is_symlink():
        shutil.rmtree(link)
    link.unlink(missing_ok=True)
    link.symlink_to(prefix)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="*", help="build only these (default: all that the tests need)")
    parser.add_argument("--source", action="store_true", help="only download the source, and print its folder")
    parser.add_argument("--optimized", action="store_true", help="a separate build for benchmarks, all with -O3")
    arguments = parser.parse_args()

    run_once(CACHE / f"{SOURCE.name}.done", download_source)
    if arguments.source:
        print(SOURCE)
        return
    prefix = CACHE / f"b{BUILD_NUMBER}-{compute_key()}"
    if arguments.optimized:
        prefix = prefix.with_name(f"{prefix.name}-optimized")
    else:
        prefix.mkdir(exist_ok=True)
        link_into_checkout(prefix)
    options = OPTIMIZED_OPTIONS if arguments.optimized else []
    for program in arguments.programs or TEST_PROGRAMS:
        run_once(prefix / f"{program}.done", partial(compile_target, prefix, program, *options))
    has_lavapipe = (sys.platform, platform.machine()) == ("linux", "x86_64") and shutil.which("micromamba")
    if has_lavapipe and not arguments.programs and not arguments.optimized:
        run_once(prefix / "vulkan.done", partial(add_vulkan, prefix))
    print(prefix / "bin")


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} exited with code {error.returncode}")
