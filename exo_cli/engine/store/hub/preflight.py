"""Checks that run the loaders of a runner on a model before its weights are downloaded.

`store.model_check` checks a whole model once. Each node that downloads it checks the tokenizer again, because remote
code runs only then and may need packages that only some nodes have.
"""

import logging
import subprocess
import sys
from pathlib import Path

from exo_cli.engine.core.errors import PERMANENT, BadDataError, ExitCode
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG
from exo_cli.engine.store.diffusers_layout import TOKENIZER_FOLDER
from exo_cli.engine.store.files import (
    CONFIG,
    TOKENIZER,
    find_tokenizer_folder,
    is_adapter_folder,
    is_diffusion_folder,
    read_diffusion_config,
)
from exo_cli.engine.system.filesystem.files import read_json

_LOG = logging.getLogger(__name__)
HEADERS_ONLY_FLAG = "--headers-only"
SPLIT_REPORT_FLAG = "--split-report"
_RUNNER_COMMAND = (sys.executable, "-P", "-m", "exo_cli.engine.runner.child")
_ERROR_CODE_BY_EXIT_CODE: dict[int, str] = {ExitCode.BAD_DATA: "bad_model", ExitCode.INFEASIBLE: "unsupported_model"}
_CHECK_TIMEOUT_SECONDS = 120.0


def check_config_and_tokenizer(name: str, folder: Path, *, trusts_code: bool) -> None:
    """Raise BadDataError if the config or the tokenizer in `folder` cannot be loaded."""
    if is_adapter_folder(folder):  # Building its card validated its config, and it needs no tokenizer.
        return
    try:
        if is_diffusion_folder(folder):
            read_diffusion_config(folder)
            _check_tokenizer(folder / TOKENIZER_FOLDER, trusts_code=False)
        else:
            read_json(folder / CONFIG)
            _check_tokenizer(folder, trusts_code=trusts_code)
    except (ValueError, BadDataError) as error:
        reason = " ".join(str(error).split())[:300]
        message = f"{name} cannot be loaded, so its weights were not downloaded: {reason}"
        raise BadDataError(message, Hint("exo models search", "find another upload"), details=PERMANENT) from None


def _check_tokenizer(folder: Path, *, trusts_code: bool) -> None:
    """Load a plain tokenizer.json in this process. Remote code or any other format needs a runner process."""
    tokenizer_folder = find_tokenizer_folder(folder)
    tokenizer_config = tokenizer_folder / TOKENIZER
    has_remote_code = tokenizer_config.is_file() and "auto_map" in read_json(tokenizer_config)
    if has_remote_code or not (tokenizer_folder / "tokenizer.json").is_file():
        flags = [TRUST_REMOTE_CODE_FLAG] if trusts_code else []
        run_check("--check-tokenizer", folder, *flags)
    else:
        _load_tokenizer_json(tokenizer_folder / "tokenizer.json")


def _load_tokenizer_json(file: Path) -> None:
    from tokenizers import Tokenizer

    try:
        Tokenizer.from_file(str(file))
    except Exception as error:  # tokenizers raises plain Exception.
        raise ValueError(f"{file.name}: {error}") from None


def run_check(*arguments: str | Path) -> bool:
    """Run a check job of the runner program. Return True if it passed, or False if it was inconclusive.

    Raises:
        BadDataError: with code `bad_model` or `unsupported_model`.
    """
    try:
        result = subprocess.run(
            [*_RUNNER_COMMAND, *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_CHECK_TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return False
    stderr = result.stderr.decode(errors="replace")
    for line in stderr.splitlines():
        if line.startswith("note: "):  # An explanation for the log, such as why a pipeline cut is invalid.
            _LOG.info("model check: %s", line.removeprefix("note: "))
    if error_code := _ERROR_CODE_BY_EXIT_CODE.get(result.returncode):
        last_line = stderr.strip().rpartition("\n")[2]
        raise BadDataError(last_line[:600], code=error_code)
    return result.returncode == 0
