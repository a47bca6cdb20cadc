"""`exo engine`, with a mirror on loopback and scripts in place of llama.cpp."""

import sys
import tarfile
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest

from exo_cli.commands.engine import check, installer
from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.store import llama_releases
from exo_cli.engine.store.hub.retry import RetryPolicy
from exo_cli.engine.store.llama_builds import InstalledBuilds
from exo_cli.engine.store.llama_cuda import explain_cuda_mismatch
from exo_cli.engine.system.gpu.gpus import Gpu
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.software.llama_server import DEFAULT_RELEASES, PINNED_RELEASE, LlamaBuild, find_llama_server
from tests.support.command_lines import add_defaults
from tests.support.fake_gpus import write_llama_server, write_program
from tests.support.llama_releases import ReleaseMirror, describe_release, name_archive, pack

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the archives are Linux's")
TOP, CUDA = f"llama-{PINNED_RELEASE}", "cuda-12.8"
NVIDIA, AMD = Gpu("nvidia0", "NVIDIA", "RTX 3060", "cuda", uuid="GPU-1"), Gpu("amd0", "AMD", "RX 7900", "vulkan")
DEVICES = {"cpu": [], CUDA: [("CUDA0", "RTX 3060", 12288)], "vulkan": [("Vulkan0", "RTX 3060", 12288)]}


@pytest.fixture(autouse=True)
def wrong_devices(monkeypatch):
    """Stand in for a PC with an NVIDIA card and a build. The self-test fails on the names in the returned set."""
    wrong = set()

    async def run_trials(names, _environment):
        return [
            {"device": key, "status": "failed" if name in wrong else "ok", "detail": "wrong logits: alone"}
            for key, name in names.items()
        ]

    monkeypatch.delenv("EXO_LLAMA_SERVER")
    monkeypatch.delenv("EXO_EMULATE_GPU", raising=False)
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(check, "run_llamacpp_trials", run_trials)
    monkeypatch.setattr(installer, "list_gpus", lambda: [NVIDIA])
    monkeypatch.setattr(installer, "find_library", lambda _name: None)
    monkeypatch.setattr(installer, "_SYSTEM_LIBRARIES", {})
    monkeypatch.setattr(installer, "_VULKAN_LIBRARIES", {})
    monkeypatch.setattr("platform.libc_ver", lambda: ("glibc", "2.39"))
    monkeypatch.setattr(installer, "choose_build", lambda _: LlamaBuild(Path("llama-server")))
    monkeypatch.setattr(llama_releases, "RETRY_POLICY", RetryPolicy(max_attempts=2, initial_backoff_seconds=0))
    return wrong


@pytest.fixture
def make_archive(tmp_path):
    numbers = count()

    def make(variant, *extra_members, files=()):
        folder = write_llama_server(tmp_path / f"build{next(numbers)}", *DEVICES[variant]).parent
        (folder / "libllama.so").symlink_to("libllama.so.1")
        for name, text in {"libllama.so.1": folder.name, **dict(files)}.items():
            write_program(folder / name, text)
        return pack(folder, TOP, *extra_members)

    return make


@pytest.fixture
def mirror(make_archive, tmp_path):
    runtime = write_program(tmp_path / "cudart/libcudart.so.12", "").parent
    files = {
        name_archive("cuda-13.5"): b"newer",
        **{name_archive(variant): make_archive(variant) for variant in DEVICES},
    }
    with ReleaseMirror() as mirror:
        mirror.archives = files | {f"cudart-{name_archive(CUDA)}": pack(runtime, "cudart")}
        mirror.publish(mirror.archives)
        yield mirror


@pytest.fixture
def install(exo, mirror):
    return lambda *options: exo("engine", "install", *add_defaults(options, ["--mirror", mirror.url]))


def list_builds():
    return sorted(entry.name for entry in find_paths().llama_builds.iterdir() if not entry.is_symlink())


@pytest.mark.long
def test_installs_cuda_with_its_runtime_and_is_undone(exo, install, mirror):
    planned = install("--dry-run").out
    assert [line.rpartition("/")[2].split()[0] for line in planned.splitlines() if line.startswith(" ")] == [
        name_archive(CUDA), f"cudart-{name_archive(CUDA)}", name_archive("vulkan"),
    ]  # fmt: skip
    assert (len(mirror.requests), find_llama_server()) == (1, None)
    result, cuda = install(), find_llama_server()
    assert (result.code, result.out) == (0, f"{cuda}\n")
    assert planned in result.err
    assert all(cuda.with_name(name).is_file() for name in ("libcudart.so.12", "libllama.so"))
    mirror.requests.clear()
    assert (install().out, len(mirror.requests)) == (f"{cuda}\n", 1)
    assert exo("engine", "rollback").code == 0
    assert find_llama_server() is None
    exo("engine", "rollback")
    install("--backend", "vulkan")
    assert find_llama_server() != cuda
    exo("engine", "rollback")
    assert find_llama_server() == cuda
    install("--backend", "cpu")
    assert [name.split("-")[1] for name in list_builds()] == ["cpu", "cuda"]
    assert exo("engine", "uninstall").code == 0
    assert (list_builds(), find_llama_server(), exo("engine", "rollback").code) == ([], None, ExitCode.NOT_FOUND)


@pytest.mark.long
def test_next_backend_is_tried(install, wrong_devices):
    wrong_devices.add("CUDA0")
    result = install()
    assert "warning: the cuda-12.8 build does not work here: the self-test failed on cuda0: wrong logits" in result.err
    assert (result.code, [name.split("-")[1] for name in list_builds()]) == (0, ["vulkan"])


@pytest.mark.parametrize(
    ("gpus", "has_engine", "has_rocm", "backends"),
    [
        ([], True, True, "cpu"),
        ([NVIDIA], False, True, "cuda vulkan cpu"),
        ([AMD], True, False, "vulkan"),
        ([AMD, NVIDIA], True, True, "cuda rocm vulkan"),
    ],
)
def test_order_of_backends(gpus, has_engine, has_rocm, backends):
    assert installer.rank_backends(gpus, has_engine=has_engine, has_rocm=has_rocm) == backends.split()


@pytest.mark.parametrize(
    ("system", "machine", "variants"), [("darwin", "arm64", ["metal"]), ("linux", "x86_64", ["cpu", "rocm-10.0"])]
)
def test_archives_of_other_systems_are_ignored(monkeypatch, system, machine, variants):
    names = "macos-arm64 macos-x64 ubuntu-x64 ubuntu-arm64 ubuntu-rocm-10.0-x64 ubuntu-sycl-fp16-x64 android-arm64"
    monkeypatch.setattr(sys, "platform", system)
    monkeypatch.setattr(llama_releases.platform, "machine", lambda: machine)
    assets = [llama_releases.Asset(f"{TOP}-bin-{name}.tar.gz", 1, "") for name in names.split()]
    assert [package.variant for package in llama_releases.list_packages(assets)] == variants


def make_member(name, kind=tarfile.REGTYPE, target=""):
    member = tarfile.TarInfo(name)
    member.type, member.linkname = kind, target
    return member


@pytest.fixture
def fails(install):
    """Install the CPU build, and return a function that asserts that Vulkan's then fails and changes nothing."""
    install("--backend", "cpu")
    working, builds = find_llama_server(), list_builds()

    def assert_failure(code, cause):
        result = install("--backend", "vulkan")
        [error] = [line for line in result.err.splitlines() if line.startswith("error: ")]
        assert (result.code, find_llama_server(), list_builds()) == (code, working, builds)
        assert cause in error
        assert "hint: " in result.err

    return assert_failure


@pytest.mark.long
def test_unsafe_entries_are_refused(fails, mirror, make_archive, tmp_path):
    for member in (
        make_member(f"{TOP}/../../../escaped"),
        make_member(str(tmp_path / "escaped")),
        make_member(f"{TOP}/link", tarfile.SYMTYPE, ".."),
        make_member(f"{TOP}/link", tarfile.SYMTYPE, str(tmp_path)),
        make_member(f"{TOP}/link", tarfile.LNKTYPE, "../escaped"),
        make_member(f"{TOP}/pipe", tarfile.FIFOTYPE),
    ):
        mirror.publish({name_archive("vulkan"): make_archive("vulkan", member)})
        fails(ExitCode.BAD_DATA, f"its entry {member.name!a} could escape")
    assert not [*tmp_path.rglob("escaped"), *find_paths().home.rglob("escaped")]


@pytest.mark.long
def test_bad_downloads_are_refused(fails, mirror):
    path, metadata = f"/{PINNED_RELEASE}/{name_archive('vulkan')}", f"/{PINNED_RELEASE}/release.json"
    content = mirror.files[path]
    for served, code, cause in (
        (content[:-1] + b"x", ExitCode.BAD_DATA, "is damaged: its SHA-256"),
        (content + b"x", ExitCode.BAD_DATA, "is damaged: its SHA-256"),
        (content[:100], ExitCode.UNAVAILABLE, "the file ends at 100 of"),
    ):
        mirror.files[path] = served
        fails(code, cause)
    mirror.files[metadata] = mirror.files[metadata].replace(b"sha256:", b"md5:")
    fails(ExitCode.BAD_DATA, "gives no SHA-256")
    mirror.files[metadata] = b"<html>"
    fails(ExitCode.BAD_DATA, "invalid release metadata")
    mirror.publish({name_archive("vulkan"): content[:-5]})
    fails(ExitCode.BAD_DATA, "is damaged")


def test_redirect_must_stay_secure(fails, mirror, monkeypatch):
    monkeypatch.setattr(llama_releases, "_LOOPBACK_HOSTS", ("127.0.0.1",))
    mirror.redirects[f"/{PINNED_RELEASE}/release.json"] = mirror.url.replace("127.0.0.1", "localhost")
    fails(ExitCode.FAILED, "redirected to localhost without HTTPS")


def test_download_follows_a_redirect_and_resumes(install, mirror):
    path = f"/{PINNED_RELEASE}/{name_archive('cpu')}"
    mirror.files["/storage.gz"], mirror.redirects[path], mirror.max_bytes = mirror.files[path], "/storage.gz", 200
    assert install("--backend", "cpu").code == 0
    assert mirror.requests.count("/storage.gz") > 1


@pytest.mark.long
def test_unfit_builds_are_refused(fails, mirror, make_archive, wrong_devices):
    for variant, files, cause in (
        ("vulkan", {"llama-server": "#!/bin/sh\necho 'no libgomp.so.1' >&2; exit 127"}, "no libgomp.so.1"),
        ("cpu", {"libggml-vulkan.so": ""}, "libggml-vulkan.so does not load: libggml-vulkan.so: file too short"),
        ("cpu", {}, "it finds no GPU"),
    ):
        mirror.publish({name_archive("vulkan"): make_archive(variant, files=files)})
        fails(ExitCode.FAILED, cause)
    mirror.publish(mirror.archives)
    wrong_devices.add("Vulkan0")
    fails(ExitCode.FAILED, "the self-test failed on vulkan0")


@pytest.mark.long
def test_archive_on_disk(exo, mirror, tmp_path):
    for name, content in mirror.archives.items():
        (tmp_path / name).write_bytes(content)
    command = "engine", "install", "--archive", str(tmp_path / name_archive(CUDA))
    assert "warning: no release.json to verify" in exo(*command).err
    assert find_llama_server().with_name("libcudart.so.12").is_file()
    (tmp_path / "release.json").write_bytes(describe_release(mirror.archives))
    assert "warning" not in exo(*command).err
    (tmp_path / name_archive(CUDA)).write_bytes(b"other")
    assert exo(*command).code == ExitCode.BAD_DATA


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        (("--release", "../b1"), ExitCode.USAGE, "not a build tag"),
        (("--release", "b12650"), ExitCode.USAGE, "b12650 is older than b12651"),
        (("--release", "b12651"), ExitCode.NOT_FOUND, "b12651/release.json does not exist"),
        (("--backend", "metal"), ExitCode.NOT_FOUND, "it has: cpu, vulkan, cuda-12.8, cuda-13.5"),
        (("--mirror", "ftp://127.0.0.1"), ExitCode.USAGE, "expected an https URL"),
        (("--archive", "missing.tar.gz"), ExitCode.NOT_FOUND, "does not exist"),
        (("--archive", __file__), ExitCode.USAGE, "is not the name of a llama.cpp release archive"),
        (("--archive", __file__, "--backend", "cpu"), ExitCode.USAGE, "conflicts"),
    ],
)
def test_bad_options(install, options, code, message):
    result = install(*options)
    assert (result.code, message in result.err) == (code, True), result.err


@pytest.mark.long
def test_running_node_keeps_its_build(exo, install, node):
    install("--backend", "cpu")
    first = find_llama_server()
    node()
    install("--backend", "vulkan")
    assert "hint: exo node restart" in install().err
    assert exo("engine", "uninstall").code == ExitCode.CONFLICT
    assert first.is_file()


def test_configured_program_still_wins(install, monkeypatch):
    monkeypatch.setenv("EXO_LLAMA_SERVER", "none")
    assert "exo node restart --llama-server auto" in install().err
    assert find_llama_server() is None


def test_nearest_neighbor_stands_in_for_a_missing_pinned_release(install, mirror):
    mirror.files.clear()
    missing = install()
    assert (missing.code, f"{PINNED_RELEASE}/release.json does not exist" in missing.err) == (ExitCode.NOT_FOUND, True)
    for tag in DEFAULT_RELEASES[2:]:
        mirror.publish({name_archive("vulkan", tag): mirror.archives[name_archive("vulkan")]}, tag)
    assert f"so {DEFAULT_RELEASES[2]} takes its place" in install().err
    assert find_llama_server().parent.name.startswith(f"{DEFAULT_RELEASES[2]}-vulkan")


def test_mac_without_a_metal_device_gets_the_build_unless_it_has_a_better_one(tmp_path, monkeypatch):
    folder = write_llama_server(tmp_path / "new").parent
    assert check.check_build(folder, "metal", NodeOptions()) == ["cpu"]
    monkeypatch.setenv("PATH", str(write_llama_server(tmp_path / "current", ("MTL0", "Apple M1", 5000)).parent))
    with pytest.raises(check.UnfitBuildError, match="finds no GPU"):
        check.check_build(folder, "metal", NodeOptions())


def test_one_installation_at_a_time(install):
    with InstalledBuilds(find_paths()):
        assert install().code == ExitCode.CONFLICT


def test_build_that_misses_the_card_replaces_none_that_drives_it(install, mirror, tmp_path):
    install("--backend", "cuda")
    working = find_llama_server()
    folder = write_llama_server(tmp_path / "integrated", ("Vulkan0", "Intel(R) UHD Graphics 770", 8192)).parent
    mirror.publish({name_archive("vulkan"): pack(folder, TOP)})
    result = install()
    assert (result.code, find_llama_server()) == (ExitCode.FAILED, working)
    assert "it does not find RTX 3060, which the current build drives" in result.err


@pytest.mark.long
def test_system_libraries_are_checked_before_a_download(install, mirror, monkeypatch):
    monkeypatch.setattr(installer, "_SYSTEM_LIBRARIES", {"libc.so.6": "libc6", "libabsent.so.1": "libabsent1"})
    result = install()
    assert (result.code, "hint: sudo apt install libabsent1\n" in result.err) == (ExitCode.FAILED, True)
    monkeypatch.setattr("platform.libc_ver", lambda: ("glibc", "2.35"))
    assert "cuda-12.8 build needs glibc 2.38, but this system has 2.35" in install().err
    assert not [path for path in mirror.requests if path.endswith(".gz")]


@pytest.mark.long
def test_archives_are_kept_until_their_build_passes(install, mirror, wrong_devices):
    wrong_devices.add("CUDA0")
    install()
    wrong_devices.clear()
    assert CUDA in install().out
    assert mirror.requests.count(f"/{PINNED_RELEASE}/{name_archive(CUDA)}") == 1
    assert not [*find_paths().home.rglob("*.tar.gz")]


@pytest.mark.long
def test_digests_come_from_the_api_which_may_refuse(exo, mirror, monkeypatch):
    monkeypatch.setattr(llama_releases, "_DOWNLOAD_URL", mirror.url)
    monkeypatch.setattr(llama_releases, "_METADATA_URL", f"{mirror.url}/api")
    mirror.rate_limited.add(api := f"/api/{PINNED_RELEASE}")
    result = exo("engine", "install")
    assert (result.code, "for the hour" in result.err, "--archive FILE" in result.err) == (ExitCode.FAILED, True, True)
    mirror.rate_limited.clear()
    mirror.files[api] = describe_release(mirror.archives)
    assert CUDA in exo("engine", "install").out
    mirror.files[f"/{PINNED_RELEASE}/{name_archive('cpu')}"] = bytes(9999)
    assert exo("engine", "install", "--backend", "cpu").code == ExitCode.BAD_DATA


@pytest.mark.long
def test_latest_is_the_newest_build_with_all_its_archives(exo, mirror, monkeypatch):
    def rename(tag):
        return {name.replace(PINNED_RELEASE, tag): content for name, content in mirror.archives.items()}

    uploading = {name: content for name, content in rename("b100001").items() if "cudart" not in name}
    releases = [{"nightly-tag.txt": b"b99999"}, uploading, rename("b99999"), rename("b100000")]
    mirror.files["/api"] = b"[%s]" % b",".join(map(describe_release, releases))
    mirror.publish(rename("b100000"), "b100000")
    monkeypatch.setattr(llama_releases, "_DOWNLOAD_URL", mirror.url)
    monkeypatch.setattr(llama_releases, "_RECENT_RELEASES_URL", f"{mirror.url}/api")
    assert f"b100000-{CUDA}" in exo("engine", "install", "--release", "latest").out
    mirror.files["/latest/release.json"] = describe_release(rename("b99999"))
    assert "b99999" in exo("engine", "install", "--release", "latest", "--mirror", mirror.url, "--dry-run").out


@pytest.mark.parametrize(
    ("capability", "driver", "variants"),
    [
        ((8, 6), (12, 2), ""),  # The driver cannot read compressed kernels.
        ((8, 6), (12, 4), "cuda-12.8"),
        ((8, 9), (13, 0), "cuda-12.8 cuda-13.5"),
        ((7, 5), (12, 6), ""),  # This card needs PTX.
        ((9, 0), (13, 0), "cuda-12.8"),
        ((9, 0), (13, 5), "cuda-12.8 cuda-13.5"),
        ((6, 1), (13, 5), "cuda-12.8"),
        ((3, 7), (13, 5), ""),
        ((12, 1), (13, 0), "cuda-12.8 cuda-13.5"),  # DGX Spark
        ((8, 7), (12, 6), ""),  # Jetson Orin
        (None, None, "cuda-12.8 cuda-13.5"),
    ],
)
def test_cuda_builds_that_run_on_a_card(capability, driver, variants):
    card = replace(NVIDIA, compute_capability=capability, cuda_version=driver)
    assert [each for each in (CUDA, "cuda-13.5") if explain_cuda_mismatch(each, card) is None] == variants.split()


@pytest.mark.long
def test_cuda_is_not_downloaded_for_an_old_driver(install, mirror, monkeypatch):
    card = replace(NVIDIA, compute_capability=(7, 5), cuda_version=(12, 2))
    monkeypatch.setattr(installer, "list_gpus", lambda: [card])
    result = install()
    assert "cuda-12.8 build needs a driver for CUDA 12.8 on RTX 3060, but this one has 12.2" in result.err
    assert (result.code, [name.split("-")[1] for name in list_builds()]) == (0, ["vulkan"])
    assert not [path for path in mirror.requests if "cuda" in path]


@pytest.mark.long
@pytest.mark.parametrize("is_hidden", [True, False])
def test_installation_says_if_a_split_needs_trust(install, monkeypatch, is_hidden):
    monkeypatch.setattr("exo_cli.engine.system.private_ports.has_private_ports", lambda: is_hidden)
    assert ("--trust-local-users" in install().err) != is_hidden
