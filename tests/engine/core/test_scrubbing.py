"""Text that may quote a request keeps only known error phrases."""

import os
import sys

import pytest

from exo_cli.engine.core.runners import OutputSection
from exo_cli.engine.core.scrubbing import (
    OMITTED,
    build_vocabulary,
    keep_known_words,
    mask_error,
    mask_node_log,
    mask_runner_log,
    summarize_crash,
)
from exo_cli.engine.inference.llamacpp.process import ServerProcess

PROMPT = "zebra"
RECORD = "2026-01-02T03:04:05Z"


@pytest.mark.parametrize(
    ("message", "evidence"),
    [
        (f"killed by signal 6 (SIGABRT); last output:\n{PROMPT}\nvk::Queue::submit: ErrorDeviceLost", "DeviceLost"),
        (f"runner i-1-0 failed: exited with code 1; last output: KeyError: '{PROMPT}'", "KeyError"),
        (f"llama.cpp: cudaMalloc {PROMPT}", "cudaMalloc"),
        (f"ValidationError: 1 validation error for Done stopped_by input_value='{PROMPT}'", "for Done"),
        (f"health check failed: ValueError: can't parse '{PROMPT}'", "can't parse"),
        (f"health check failed: llama.cpp: a new error at '{PROMPT}'", "a new error"),
        (f"llama.cpp: {PROMPT} allocating 512.00 MiB on device 0: cudaMalloc failed", "512.00 MiB on device 0"),
        (f"killed by signal 6 (Aborted): CUDA error: out of memory {PROMPT}", "CUDA error: out of memory"),
        (f"last output:\n{PROMPT}\nCUDA error: the resource allocation failed", "the resource allocation failed"),
        (f"last output:\nModuleNotFoundError: {PROMPT}", "last output: ModuleNotFoundError"),
        (f"last output:\nfix server/{PROMPT}.cpp:12\n/ggml/src/ggml-cuda/mmq.cu:7: x", "ggml-cuda/mmq.cu:7"),
        (f"exit 3; its last words:\n{PROMPT}", "exit 3"),  # As 0.1.0 logged it.
        (f"error: this is a bug in exo: KeyError: {PROMPT}", "KeyError"),
        ("exited with code 1; startup output:\nnobody has seen this error", "nobody has seen this error"),
    ],
)
def test_error_keeps_its_evidence_but_no_prompt(message, evidence):
    assert evidence in mask_error(message)
    assert PROMPT not in mask_error(message)


@pytest.mark.parametrize("ending", ["os._exit(1)", "os.kill(os.getpid(), 10)"])
def test_crash_of_llama_server_does_not_quote_a_token(ending):
    line = f"  what():  Unexpected empty grammar stack after accepting piece: {PROMPT}"
    argv = [sys.executable, "-Sc", f"import os; print({line!r}, flush=True); {ending}"]
    server = ServerProcess("llama-server", argv, os.environ, process_group=0)
    assert server.wait_for_exit(60)
    message = str(server.loss_error())
    assert PROMPT in message
    assert mask_error(message).endswith(f": empty grammar stack ... {OMITTED}")


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (f"ValueError: bad role {PROMPT}", "ValueError"),
        (f"rank 1 failed to run its shard: {PROMPT}: CUDA error", "rank 1 failed to run its shard: CUDA error"),
        (f"llama.cpp: {PROMPT} failed to allocate CUDA1 buffer", "llama.cpp: failed to allocate CUDA1 buffer"),
        (f"health check failed: HTTP 500: {PROMPT}", "health check failed: HTTP 500"),
        ("the memory-mapped weights were overwritten", "the memory-mapped weights were overwritten"),
    ],
)
def test_crash_keeps_its_cause_and_known_phrases(message, expected):
    assert summarize_crash(message) == expected


def test_host_or_path_made_of_known_words_is_dropped():
    vocabulary = build_vocabulary(["build a read-only server for private data"])
    text = "build-server-2 data/private/build read-only build_server"
    assert keep_known_words(text, [], vocabulary) == "*** ***/build read-only build_server"


def test_runner_log_is_masked_unless_a_heading_clears_it():
    startup, serving, ending = OutputSection
    lines = [PROMPT, f"{PROMPT}{startup}", "loading", serving, PROMPT, ending, "runner failed: why", PROMPT]
    expected = [OMITTED, startup, "loading", serving, OMITTED, ending, "runner failed: why", OMITTED]
    assert list(mask_runner_log(lines)) == expected


def test_node_log_keeps_records_and_frames():
    kept = ["error: port 7101 is in use", f"{RECORD} ERROR exo_cli.engine.rpc.server: a control method failed"]
    lines = [
        *kept,
        "  + Exception Group Traceback (most recent call last):",
        '  | File "/opt/exo_cli/app.py", line 7, in main',
        f"ValueError: {PROMPT}",
        f"error: {PROMPT}",
        f'  File "/src/{PROMPT}.py", line 1, in {PROMPT}',
        f"{RECORD} INFO exo_cli.engine.node.http_server: warning: ignoring field '{PROMPT}'",
        f"{RECORD} WARNING exo_cli.engine.node.http_server: the HTTP server is down: it exited with code 1: {PROMPT}",
        f"{RECORD} INFO exo_cli.engine.node.restart: restarting",
    ]
    text = "\n".join(mask_node_log(lines))
    assert PROMPT not in text
    assert all(part in text for part in (*kept, 'exo_cli/app.py", line 7, in main', "ValueError", lines[-1]))
