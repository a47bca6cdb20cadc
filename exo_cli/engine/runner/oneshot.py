"""One-shot jobs of the runner program (probe, measure, inspect, check, convert, quantize), and process diagnostics.

The jobs need inference libraries, which only the runner program may import. Each prints at most one result line.
"""

import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.model_files import load_optional_model_json
from exo_cli.engine.store.hub.preflight import HEADERS_ONLY_FLAG, SPLIT_REPORT_FLAG
from exo_cli.engine.system.gpu.kernel_compiler import COMPILE_REPORT_SECONDS, COMPILING_LINE, CompilerMonitor

_CHECK_EXIT_CODES = {
    "bad_model": ExitCode.BAD_DATA,
    "unsupported_model": ExitCode.INFEASIBLE,
    "unsupported_strategy": ExitCode.INFEASIBLE,
}
"""The exit codes with which a check refuses a model. Any other failure is inconclusive."""


def run_probe() -> int:
    """Print the available backends and engines as one JSON line, or print the error and return 1."""
    from exo_cli.engine.inference.backend_probe import probe_capabilities

    try:
        result = probe_capabilities()
    except EngineError as error:
        sys.stdout.write(f"{error}\n")
        return 1
    sys.stdout.write(json.dumps(result) + "\n")
    return 0


def run_measure_speed(threads: str, cpu_dtype: str) -> int:
    """Print this machine's matmul speed as one JSON line and return the exit code. Errors go to stderr."""
    from exo_cli.engine.inference.mlx.speed import measure_speed

    def measure() -> None:
        with _reporting_compilation():
            speeds = measure_speed(int(threads), int8_activations=cpu_dtype == "auto")
        sys.stdout.write(json.dumps(speeds) + "\n")

    return _run_model_job(measure)


def run_measure_llamacpp(folder: str, threads: str, device_id: str, llamacpp_name: str | None = None) -> int:
    """Print llama.cpp's speed on one device as a JSON line and return the exit code. Errors go to stderr."""
    from exo_cli.engine.inference.llamacpp.speed import measure_speed

    def measure() -> None:
        speed = measure_speed(Path(folder), int(threads), device_id, llamacpp_name)
        sys.stdout.write(f"\n{speed.model_dump_json()}\n")

    return _run_model_job(measure)


def run_self_test_models(folder: str) -> int:
    """Write the self-test's models into `folder`, print their references as one JSON line and return the exit code."""
    from exo_cli.engine.inference.mlx.self_test.reference import write_models

    return _run_model_job(lambda: sys.stdout.write(json.dumps(write_models(Path(folder))) + "\n"))


def run_self_test_baseline() -> int:
    """Print mlx-lm's speed on the self-test's models as one JSON line and return the exit code."""
    from exo_cli.engine.inference.mlx.self_test.reference import measure_baseline

    def measure() -> None:
        with _reporting_compilation():
            baseline = measure_baseline()
        sys.stdout.write(json.dumps(baseline) + "\n")

    return _run_model_job(measure)


def run_self_test_llamacpp(folder: str, *devices: str) -> int:
    """Print llama.cpp's trials on the CPU and on `devices` (ID=NAME) as one JSON line and return the exit code."""
    from exo_cli.engine.inference.llamacpp.self_test import run_trials

    names = dict[str, str]()
    for device in devices:
        device_id, _, name = device.partition("=")
        names[device_id] = name

    def print_trials() -> None:
        trials = list(run_trials(Path(folder), names))
        sys.stdout.write(f"\n{json.dumps(trials)}\n")  # The node parses the last line, so start a fresh one.

    return _run_model_job(print_trials)


def run_inspect(model: str, model_id: str = "") -> int:
    """Print a model's capabilities and definition as JSON, and return the exit code. Errors go to stderr."""
    from exo_cli.engine.inference.model_capabilities import inspect_model

    return _run_model_job(lambda: sys.stdout.write(json.dumps(inspect_model(Path(model), model_id)) + "\n"))


def run_check_tokenizer(model: str, *flags: str) -> int:
    """Check a model's tokenizer, which needs no weights, and return the exit code. Errors go to stderr."""
    return _run_check(lambda: _check_tokenizer(Path(model), trusts_code=TRUST_REMOTE_CODE_FLAG in flags))


def run_check_model(model: str, n_layers: str, *flags: str) -> int:
    """Check all parts of a model that need no remote code, and return the exit code. Errors go to stderr.

    With `SPLIT_REPORT_FLAG` and a file, also write the model's `SplitReport` there.
    """

    def check() -> None:
        from exo_cli.engine.inference.mlx.loading.model_check import check_split, check_weights

        folder = Path(model)
        lazy_model = check_weights(folder, int(n_layers), headers_only=HEADERS_ONLY_FLAG in flags)
        tokenizer_config = load_optional_model_json(folder, "tokenizer_config.json")
        if "auto_map" not in tokenizer_config:  # With that key, the tokenizer is remote code.
            _check_tokenizer(folder, trusts_code=False)
        if SPLIT_REPORT_FLAG in flags:
            report = check_split(folder, lazy_model)
            report_file = Path(flags[flags.index(SPLIT_REPORT_FLAG) + 1])  # The file follows the flag.
            report_file.write_text(report.model_dump_json(), "utf-8")

    return _run_check(check)


def _check_tokenizer(folder: Path, *, trusts_code: bool) -> None:
    from exo_cli.engine.inference.text.tokenizer import load_tokenizer

    config = load_optional_model_json(folder, "config.json")
    try:
        tokenizer = load_tokenizer(folder, config, trusts_code=trusts_code)
        text = tokenizer.decode(tokenizer.encode("hello"))
    except Exception as error:  # Remote code may raise anything.
        raise EngineError(f"tokenizer: {error}", "bad_model") from error
    if not text:
        raise EngineError("the tokenizer has no vocabulary", "bad_model")


def _run_check(check: Callable[[], None]) -> int:
    """Run `check` and return 0. On an EngineError, print it and return its exit code."""
    from exo_cli.engine.inference.mlx.device import detect_backends

    threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    try:
        detect_backends()  # mlx-lm cannot be imported without a backend.
        check()
    except EngineError as error:
        one_line = " ".join(str(error).split())  # The node reads only the last line of stderr.
        sys.stderr.write(f"\n{one_line}\n")
        return int(_CHECK_EXIT_CODES.get(error.code, 1))
    return 0


def run_convert(source: str, target: str) -> int:
    """Convert a GGUF file to the mlx-lm directory `target` and return the exit code. Errors go to stderr."""
    from exo_cli.engine.inference.mlx.gguf_import.conversion import convert_gguf

    return _run_model_job(lambda: convert_gguf(Path(source), Path(target)))


def run_quantize(source: str, target: str, bits: str = "") -> int:
    """Quantize the model in `source` into `target` and return the exit code. Errors go to stderr."""
    from exo_cli.engine.inference.mlx.device import detect_backends

    try:
        detect_backends()
    except EngineError as error:
        sys.stderr.write(f"{error}\n")
        return ExitCode.UNAVAILABLE
    # `quantize` imports MLX, so it can be loaded only once a backend is known to work.
    from exo_cli.engine.inference.mlx.loading.quantize import quantize_model

    def report(done_bytes: int, total_bytes: int) -> None:
        sys.stdout.write(f"progress {done_bytes} {total_bytes}\n")
        sys.stdout.flush()

    return _run_model_job(lambda: quantize_model(Path(source), Path(target), int(bits) if bits else None, report))


def _run_model_job(job: Callable[[], object]) -> int:
    """Run `job` and return 0, or print its error and return 1. The process exits early if its parent dies."""
    threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    try:
        job()
    except (EngineError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


@contextmanager
def _reporting_compilation() -> Iterator[None]:
    """Print `COMPILING_LINE` for each interval in which this block compiles GPU kernels."""
    compiler, is_done = CompilerMonitor(), threading.Event()

    def report() -> None:
        while not is_done.wait(COMPILE_REPORT_SECONDS):
            if compiler.poll():
                os.write(sys.stdout.fileno(), COMPILING_LINE)

    thread = threading.Thread(target=report, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


def _exit_with_parent(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(1.0)
    os._exit(1)


JOBS: Mapping[str, Callable[..., int]] = {
    "--probe": run_probe,
    "--measure-speed": run_measure_speed,
    "--measure-llamacpp": run_measure_llamacpp,
    "--self-test-models": run_self_test_models,
    "--self-test-baseline": run_self_test_baseline,
    "--self-test-llamacpp": run_self_test_llamacpp,
    "--inspect": run_inspect,
    "--check-tokenizer": run_check_tokenizer,
    "--check-model": run_check_model,
    "--convert": run_convert,
    "--pack": run_quantize,
}
"""Jobs by their first command-line argument. The remaining arguments are passed to the job."""


def print_redacted_traceback(error: BaseException) -> None:
    """Print the tracebacks of an error and its causes to stderr, omitting messages that may quote a request."""
    cause: BaseException | None = error
    while cause is not None:
        sys.stderr.write(f"{type(cause).__name__}, message redacted, at:\n")
        traceback.print_tb(cause.__traceback__)
        cause = cause.__cause__


def resident_bytes(pid: int | None = None) -> int:
    """Return the resident set size of a process, by default this one, or 0 if it has exited."""
    import psutil  # Imported lazily to save 15 ms of startup.

    try:
        return int(psutil.Process(pid).memory_info().rss)
    except psutil.NoSuchProcess:
        return 0
