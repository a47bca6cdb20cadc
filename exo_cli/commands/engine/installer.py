"""Choose the builds that suit this machine, and install the first that passes its check."""

import ctypes
import platform
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from ctypes.util import find_library
from functools import partial
from pathlib import Path

from exo_cli.api import ConflictError, FailedError, Host, NotFoundError, UnavailableError
from exo_cli.cmdutil.hardware_checks import load_start_options
from exo_cli.commands.engine.check import UnfitBuildError, check_build
from exo_cli.engine.client.daemon import check_no_node_running
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.store.llama_builds import InstalledBuilds, record_build, unpack_archive
from exo_cli.engine.store.llama_cuda import explain_cuda_mismatch
from exo_cli.engine.store.llama_releases import (
    METADATA_FILE,
    Asset,
    Package,
    ReleaseSource,
    parse_assets,
    read_local_package,
    verify_asset,
)
from exo_cli.engine.system.filesystem.files import create_once
from exo_cli.engine.system.gpu.gpus import Gpu, list_gpus
from exo_cli.engine.system.home.paths import ensure_dir, is_missing, path_error
from exo_cli.engine.system.software.llama_server import (
    AUTO,
    DEFAULT_RELEASES,
    PINNED_RELEASE,
    SERVER_NAME,
    choose_build,
)

_SYSTEM_LIBRARIES = {"libgomp.so.1": "libgomp1", "libssl.so.3": "libssl3"}
"""What the Linux builds link but do not include, with the Debian packages that provide it."""
_VULKAN_LIBRARIES = {"libvulkan.so.1": "libvulkan1 mesa-vulkan-drivers"}


def rank_backends(gpus: Sequence[Gpu], *, has_engine: bool, has_rocm: bool) -> list[str]:
    """Return the llama.cpp backends to try, the best first. `has_engine` says that a working build is installed."""
    if sys.platform == "darwin":
        return ["metal"]
    visible = [gpu for gpu in gpus if not gpu.is_hidden]
    backends = list[str]()
    if any(gpu.uuid for gpu in visible):  # Only NVIDIA's own driver reports a UUID.
        backends.append("cuda")
    if has_rocm and any(gpu.vendor == "AMD" for gpu in visible):
        backends.append("rocm")
    if visible:
        backends.append("vulkan")
    if not visible or not has_engine:  # On a machine with a GPU, never replace a working build with a CPU-only one.
        backends.append("cpu")
    return backends


def _detect_backends() -> list[str]:
    """Return the backends that suit this machine, the best first."""
    build = choose_build(AUTO)
    # The ROCm archive, unlike the CUDA one, needs a runtime that is already installed.
    has_rocm = Path("/opt/rocm").is_dir() or find_library("amdhip64") is not None
    return rank_backends(list_gpus(), has_engine=build is not None and not build.fault, has_rocm=has_rocm)


def _explain_card_mismatch(package: Package) -> str | None:
    """Return what a CUDA build needs and one of the visible cards lacks, or None."""
    if package.backend != "cuda":
        return None
    mismatches = (explain_cuda_mismatch(package.variant, gpu) for gpu in list_gpus() if not gpu.is_hidden)
    return next(filter(None, mismatches), None)


def _check_system(package: Package) -> None:
    """Raise FailedError if an official build could not run with this system's cards, driver and libraries."""
    if package.backend == "metal":
        return
    subject = f"llama.cpp's {package.variant} build"
    if need := _explain_card_mismatch(package):
        hint = Hint("exo engine install", "after updating NVIDIA's driver; until then, or on an older card, use Vulkan")
        raise FailedError(f"{subject} needs {need}", hint)
    libc, version = platform.libc_ver()
    is_glibc_old = libc == "glibc" and [int(number) for number in version.split(".")[:2]] < [2, 38]
    is_from_ubuntu_24 = package.backend in ("cuda", "rocm") or platform.machine() == "aarch64"
    if package.tag in DEFAULT_RELEASES and is_from_ubuntu_24 and is_glibc_old:
        hint = Hint("exo node restart --llama-server PATH", "uses a build of your own; or upgrade the system")
        raise FailedError(f"{subject} needs glibc 2.38, but this system has {version}", hint)
    libraries = _SYSTEM_LIBRARIES | (_VULKAN_LIBRARIES if package.backend == "vulkan" else {})
    if missing := [name for name in libraries if not _can_load(name)]:
        command = "sudo apt install " + " ".join(libraries[name] for name in missing)
        raise FailedError(f"{subject} needs {', '.join(missing)}", Hint(command, "or your distribution's equivalent"))


def _can_load(library: str) -> bool:
    try:
        ctypes.CDLL(library)
    except OSError:
        return False
    return True


@contextmanager
def open_builds(host: Host) -> Iterator[InstalledBuilds]:
    """Open the directory of installed llama.cpp builds, and convert an OSError in the block to an ExoError."""
    builds = InstalledBuilds(host.paths)
    try:
        with builds:
            yield builds
    except OSError as error:
        raise path_error(Path(error.filename or builds.folder), error, "cannot write to") from None


def is_node_running() -> bool:
    """Whether the local node runs, even if it does not respond. An unused on-demand node is stopped instead."""
    try:
        check_no_node_running()
    except ConflictError, UnavailableError:
        return True
    return False


class Installer:
    """Installs from the release or the archive that was selected last. Its methods raise ExoError."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._console = host.console
        self._options = load_start_options(host)
        self._source: ReleaseSource | Path = Path()

    def select_release(self, tag: str, mirror: str | None, backend: str) -> list[Package]:
        """Make release `tag` the source, and return its packages for `backend`, or for each suitable one if `auto`.

        The packages are in the order to try them. Raises NotFoundError if the release has none.
        """
        backends = _detect_backends() if backend == AUTO else [backend]
        release_packages = self._fetch_release(tag, mirror, backends[0])
        packages = list[Package]()
        for name in backends:
            # A name is a backend such as `cuda`, or one of its variants such as `cuda-12.8`.
            matches = [package for package in release_packages if name in (package.backend, package.variant)]
            if matches:
                # If none suits the cards, `drop_unfit` says what the first one needs.
                packages.append(next((each for each in matches if not _explain_card_mismatch(each)), matches[0]))
        if not packages:
            available = ", ".join(package.variant for package in release_packages) or "none"
            message = f"the release {tag} has no {backends[0]!a} build for this machine; it has: {available}"
            raise NotFoundError(message, "exo engine install --help")
        return packages

    def _fetch_release(self, tag: str, mirror: str | None, best_backend: str) -> list[Package]:
        """Make a release the source, and return its packages. A neighbor stands in for a missing pinned release."""
        self._source = ReleaseSource(tag, mirror, self._console.info)
        try:
            return self._source.fetch_packages(best_backend)
        except NotFoundError:
            if tag != PINNED_RELEASE:
                raise
            for neighbor in DEFAULT_RELEASES[1:]:
                self._source = ReleaseSource(neighbor, mirror, self._console.info)
                with suppress(NotFoundError):
                    packages = self._source.fetch_packages(best_backend)
                    self._console.info(f"llama.cpp {tag} is not published, so {neighbor} takes its place")
                    return packages
            raise

    def select_archive(self, archive: Path) -> Package:
        """Make a local archive the source and return its package. Verify it if its metadata lies beside it."""
        self._source = archive.absolute().parent
        metadata = archive.parent / METADATA_FILE
        if is_missing(archive):
            raise NotFoundError(f"--archive: {archive} does not exist", f"ls {quote(archive.parent)}")
        try:
            package = read_local_package(archive)
            published_assets = parse_assets(metadata.read_bytes(), str(metadata)) if metadata.exists() else None
        except OSError as error:
            raise path_error(Path(error.filename or archive), error, "cannot read") from None
        for asset in package.assets:
            if published_assets is not None:
                verify_asset(asset, published_assets)
            else:
                self._console.info(f"warning: no {METADATA_FILE} to verify {asset.name}; its SHA-256 is {asset.sha256}")
        return package

    def describe(self, packages: Sequence[Package]) -> Iterator[str]:
        """Yield each package's files and their sizes."""
        location = self._source if isinstance(self._source, Path) else self._source.url
        for index, package in enumerate(packages):
            yield f"{'if that fails, ' if index else ''}llama.cpp {package.tag} for {package.variant}:"
            yield from (f"  {location}/{asset.name} ({format_bytes(asset.size_bytes)})" for asset in package.assets)

    def drop_unfit(self, packages: Sequence[Package]) -> Sequence[Package]:
        """Return the packages that are worth downloading, and warn of the others. Raises FailedError if none is."""
        if isinstance(self._source, Path):
            return packages
        fit = list[Package]()
        for package in packages:
            try:
                _check_system(package)
                fit.append(package)
            except FailedError as error:
                if package is packages[-1] and not fit:
                    raise
                self._console.warning(error.message, *error.hints)
        return fit

    def install(self, packages: Sequence[Package]) -> Path:
        """Like `install_first`, but also lock the installed builds and delete the old ones."""
        with open_builds(self._host) as builds:
            program = self.install_first(packages, builds)
            if not is_node_running():  # A running node may still use an older build.
                for folder in builds.remove_unused():
                    self._console.info(f"kept {folder}: exo has no record of writing its files")
        return program

    def install_first(self, packages: Sequence[Package], builds: InstalledBuilds) -> Path:
        """Activate the first package that passes the self-test, and return its server. Raises FailedError if none does.

        A download error is raised at once, without trying the remaining packages.
        """
        failures = list[str]()
        for package in packages:
            if failures:  # Say why the previous package was skipped.
                self._console.info(f"warning: {failures[-1]}")
            folder = builds.folder / package.folder_name
            if folder.exists() and not (folder / SERVER_NAME).exists():  # Its removal has left other files.
                raise FailedError(f"{folder} is in the way: it holds no build", f"ls -l {quote(folder)}")
            try:
                if folder.exists():
                    self._check(package, folder)
                else:
                    create_once(folder, partial(self._unpack_and_check, package, builds.downloads / folder.name))
            except UnfitBuildError as error:
                failures.append(f"the {package.variant} build does not work here: {error}")
                continue
            builds.activate(folder.name)
            self._console.success(f"installed llama.cpp {package.tag} for {package.variant}")
            if not failures:  # A build that failed may pass after a change of driver, so its archives are kept.
                builds.remove_downloads()
            return folder / SERVER_NAME
        raise FailedError(f"the engine is unchanged: {'; '.join(failures)}", *_suggest_remedies(packages, builds))

    def _unpack_and_check(self, package: Package, downloads: Path, folder: Path) -> None:
        """Download the package's archives if they are remote, unpack them into `folder` and test the build."""
        folder.mkdir()
        for asset in package.assets:
            if isinstance(self._source, Path):
                unpack_archive(self._source / asset.name, folder)
            else:
                self._source.download(asset, ensure_dir(downloads), partial(self._show_download, asset))
                unpack_archive(downloads / asset.name, folder)
        self._check(package, folder)
        record_build(folder)

    def _show_download(self, asset: Asset, done_bytes: int) -> None:
        percent = "" if self._console.shows_bars else f" {100 * done_bytes // asset.size_bytes}%"
        line = f"downloading {asset.name}{percent}"
        self._console.progress(line, completed=done_bytes, total=asset.size_bytes, unit="bytes")

    def _check(self, package: Package, folder: Path) -> None:
        self._console.progress(f"testing the {package.variant} build")
        device_ids = check_build(folder, package.backend, self._options)
        self._console.success(f"the self-test passed on {', '.join(device_ids)}")
        if package.backend == "metal" and device_ids == ["cpu"] and not self._options.devices:
            hint = Hint.advice("update macOS, then restart the node; MLX is not affected")
            self._console.warning("llama.cpp finds no Metal device, so it will run on the CPU", hint)


def _suggest_remedies(packages: Sequence[Package], builds: InstalledBuilds) -> Iterator[str]:
    """Yield hints on what to try after every package has failed its check."""
    if any((builds.folder / package.folder_name).exists() for package in packages):
        yield Hint("exo engine uninstall && exo engine install", "if the installed files are damaged")
    yield Hint("exo doctor", "checks the GPUs and their drivers")
    if all(package.backend not in ("cpu", "metal") for package in packages):
        yield Hint("exo engine install --backend cpu", "to do without the GPU")
