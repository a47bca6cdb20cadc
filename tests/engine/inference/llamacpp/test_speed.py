"""The speed probe's choice of prompt, on a device with known timings."""

from contextlib import nullcontext

import pytest

from exo_cli.engine.inference.llamacpp import speed

BLAS_BATCH_TOKENS, BLAS_TOKEN_SECONDS = 32, 0.002
PREFILL_WEIGHTS = 3 * 4096 * (4 * 4096 + 3 * 12288)


@pytest.mark.parametrize("step_seconds", [0.01, 0.1, 0.5])
def test_prefill_is_timed_on_the_kernels_of_a_real_prompt(tmp_path, monkeypatch, step_seconds):
    """A short prompt takes a decode step per token, so a CPU that decodes slowly would lose to a far slower GPU."""

    def time_request(model, prompt_tokens, _n_steps):
        if model == "narrow":
            return speed._Timing(prompt_tokens, 1e-6, 1e-6)
        token_seconds = BLAS_TOKEN_SECONDS if prompt_tokens >= BLAS_BATCH_TOKENS else step_seconds
        return speed._Timing(prompt_tokens, prompt_tokens * token_seconds, step_seconds)

    monkeypatch.setattr(speed, "write_model", lambda file, n_experts, size: file.write_bytes(bytes(size.mlp_size)))
    monkeypatch.setattr(speed, "load_engine", lambda file, *_: nullcontext(file.stem))
    monkeypatch.setattr(speed, "_time_request", time_request)
    measured = speed.measure_speed(tmp_path, 1, "cpu", None)
    assert measured.prefill_weights_per_second == pytest.approx(PREFILL_WEIGHTS / BLAS_TOKEN_SECONDS, rel=0.01)
