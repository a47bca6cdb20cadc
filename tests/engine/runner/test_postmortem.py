"""The cause of a runner's failure, from a fake /proc and /sys and from real files."""

import pytest

from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.runner.native_errors import classify_native_error
from exo_cli.engine.runner.postmortem import Postmortem
from exo_cli.engine.runner.protocol import Load

PID = 42
KILLED = RunnerFailed(error_message="killed by signal 9 (SIGKILL)", signal=9)
SERVER_KILLED = RunnerFailed(error_message="llama-server was killed by signal 9 (Killed)", signal=9)
V1, V2 = "sys/fs/cgroup/memory/home", "sys/fs/cgroup/home"


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(("status", "exit_code"), [(KILLED, -9), (SERVER_KILLED, 1)])
@pytest.mark.parametrize(
    ("counter", "shortage"),
    [
        ("proc/vmstat", "out of memory: "),
        (f"{V1}/exo/memory.oom_control", "out of memory under a cgroup limit of 140"),
        (f"{V2}/memory.events", "out of memory under a cgroup limit of 140"),
    ],
)
async def test_kill_is_for_memory_only_if_the_kernel_counted_one_recently(
    tmp_path, status, exit_code, counter, shortage
):
    limits = {f"{V1}/memory.limit_in_bytes": str(140 << 20), f"{V2}/memory.max": str(140 << 20)}
    write(tmp_path, {f"proc/{PID}/cgroup": "4:memory:/home/exo\n0::/home\n", counter: "oom_kill 3\n", **limits})
    postmortem = Postmortem(PID, tmp_path)
    assert (await postmortem.explain(status, exit_code)).cause == "signal"

    write(tmp_path, {counter: "oom_kill 4\n"})
    postmortem.sample()
    explained = await postmortem.explain(status, exit_code)
    assert explained.cause == "host_memory"
    assert explained.error_message.startswith(shortage)

    for _ in range(10):
        postmortem.sample()
    assert (await postmortem.explain(status, exit_code)).cause == "signal"


@pytest.mark.parametrize(
    ("message", "cause"),
    [
        ("llama.cpp cannot load m.gguf: unable to allocate CUDA0 buffer", "device_memory"),
        ("llama-server exited with code 1: vk::Device::allocateMemory: ErrorOutOfDeviceMemory", "device_memory"),
        ("RuntimeError: [metal::malloc] Attempting to allocate 99 bytes", "device_memory"),
        ("llama.cpp cannot load m.gguf: unable to allocate CPU buffer", "host_memory"),
        ("llama.cpp cannot load m.gguf: unable to allocate CUDA_Host buffer", "host_memory"),
        ("health check failed: MemoryError", "host_memory"),
        ("OSError: [Errno 28] No space left on device", "disk_full"),
        ("RuntimeError: can't start new thread", "resource_limit"),
        ("ImportError: libmlx.so: cannot open shared object file: No such file or directory", "installation"),
        ("cannot run /bin/llama-server: error while loading shared libraries: libllama.so.0", "installation"),
        ("llama-server was killed by signal 11 (Segmentation fault)", "engine_error"),
        ("exited with code 1: [ring] Receiving from socket 3 failed", None),
    ],
)
async def test_native_error_names_the_cause(tmp_path, message, cause):
    assert (await Postmortem(PID, tmp_path).explain(classify_native_error(message), 1)).cause == cause


@pytest.mark.parametrize("is_folder", [False, True])
async def test_crash_is_traced_to_the_file_that_changed_or_vanished(tmp_path, is_folder):
    write(tmp_path, {"model/weights.gguf": "weights"})
    file, postmortem = tmp_path / "model/weights.gguf", Postmortem(PID, tmp_path)
    await postmortem.record_files(Load(model_path=str(file.parent if is_folder else file)))
    crash = RunnerFailed(error_message="killed by signal 7 (SIGBUS)")
    file.chmod(0o444)
    assert (await postmortem.explain(crash, -7)).cause == "engine_error"

    file.chmod(0o644)
    file.write_text("")
    explained = await postmortem.explain(crash, -7)
    assert (explained.cause, explained.path, explained.signal) == ("file_changed", str(file), 7)

    file.unlink()
    assert (await postmortem.explain(crash, -7)).error_message == f"{file} was not found: killed by signal 7 (SIGBUS)"
    assert (await postmortem.explain(KILLED, -9)).cause == "signal"


async def test_kill_of_a_server_is_not_permanent(tmp_path):
    reported = RunnerFailed(signal=15, is_permanent=True, defect="no_backend")
    assert await Postmortem(PID, tmp_path).explain(reported, 1) == RunnerFailed(cause="signal", exit_code=1)
