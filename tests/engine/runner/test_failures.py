"""The typed report of the exception that ends a runner."""

import pytest

from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.inference import EngineError, GroupLostError, NonFiniteLogitsError
from exo_cli.engine.inference.llamacpp.server_log import load_error
from exo_cli.engine.runner.failures import describe_failure
from exo_cli.engine.runner.health import HealthCheckError

LOST = GroupLostError("reset", is_network_error=True)
NETWORK = {"is_network_error": True}


def wrap(error, cause):
    error.__cause__ = cause
    return error


def permanent(defect):
    return {"is_permanent": True, "defect": defect}


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        # What the engine states
        (LOST, NETWORK),
        (wrap(GroupLostError("out of sync"), LOST), NETWORK),
        (GroupLostError("down", cause=FailureCause.SERVER), {"cause": "server"}),
        (GroupLostError("gone", signal=9), {"signal": 9}),
        (wrap(GroupLostError("x"), GroupLostError("y", cause=FailureCause.KV_OVERFLOW)), {"cause": "kv_overflow"}),
        (wrap(HealthCheckError("x"), EngineError("y", cause=FailureCause.SERVER)), {"cause": "server"}),
        (wrap(HealthCheckError("x"), NonFiniteLogitsError()), {"cause": "health_check", "defect": "nan_logits"}),
        (load_error("m", ["E unknown model architecture: 'x'"], "exited"), permanent("old_llamacpp")),
        (load_error("m", ["W failed to mlock"], "killed", 9), {"signal": 9}),
        # Words of ours, as in a path, decide nothing
        (EngineError("rank 1 lost its connection"), {}),
        (EngineError("/killed by signal 9/ is not installed"), {}),
        # A native library's words
        (RuntimeError("[metal::malloc] Attempting to allocate 99 bytes"), {"cause": "device_memory"}),
        (RuntimeError("[ring] Too many send/recv errors"), NETWORK),
        (HealthCheckError("health check failed: MemoryError"), {"cause": "host_memory"}),
        (EngineError("a plugin is out of memory"), {"cause": "host_memory"}),
        # Errors that a retry would repeat
        (wrap(EngineError("no", "bad_model"), ValueError()), permanent("bad_model")),
        (wrap(EngineError("no", "bad_model"), RuntimeError("Invalid json header length")), permanent("bad_model")),
        (EngineError("no", "unsupported_model"), permanent("unsupported_model")),
        (EngineError("no", "no_engine"), permanent("no_backend")),
        (EngineError("no", "foreign_code"), permanent("remote_code")),
        (wrap(EngineError("no", "bad_model"), OSError()), {}),
        (wrap(EngineError("no", "bad_model"), RuntimeError("[load_safetensors] Failed to open file x")), {}),
        (wrap(EngineError("no", "bad_model"), RuntimeError("[metal::malloc] Resource limit (499000) exceeded.")), {}),
        (wrap(EngineError("no", "bad_model"), Exception("Too many open files (os error 24)")), {}),
        (wrap(EngineError("no", "no_backend"), RuntimeError("cudaMallocAsync() failed: out of memory")), {}),
        (EngineError("no", "no_ring"), {}),
    ],
)
def test_report(error, expected):
    report = describe_failure(error, "RunnerLoading")
    assert report.model_dump(exclude_defaults=True, exclude={"error_message", "phase"}) == expected
