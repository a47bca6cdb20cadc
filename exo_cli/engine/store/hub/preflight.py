"""Checks on a model's config and tokenizer, which run before its weights are downloaded."""

import subprocess
import sys
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG
from exo_cli.engine.store.diffusers_layout import TOKENIZER_FOLDER
from exo_cli.engine.store.files import CONFIG, TOKENIZER, is_diffusion_folder, read_diffusion_config
from exo_cli.engine.system.files import read_json

_CHECK_COMMAND = (sys.executable, "-P", "-m", "exo_cli.engine.runner.child", "--check-tokenizer")
_CHECK_TIMEOUT_SECONDS = 120.0


def check_config_and_tokenizer(name: str, folder: Path, *, trusts_code: bool) -> None:
    """Raise BadDataError if the config or the tokenizer in `folder` cannot be loaded."""
    try:
        if is_diffusion_folder(folder):
            read_diffusion_config(folder)
            folder, trusts_code = folder / TOKENIZER_FOLDER, False
        else:
            read_json(folder / CONFIG)
        has_code = (folder / TOKENIZER).is_file() and "auto_map" in read_json(folder / TOKENIZER)
        if has_code or not (folder / "tokenizer.json").is_file():
            _load_in_runner(folder, trusts_code=trusts_code)
        else:
            _load_tokenizer_json(folder / "tokenizer.json")
    except ValueError as error:
        reason = " ".join(str(error).split())[:300]
        message = f"{name} cannot be loaded, so its weights were not downloaded: {reason}"
        raise BadDataError(message, "exo models search  # find another upload", details={"permanent": True}) from None


def _load_tokenizer_json(file: Path) -> None:
    from tokenizers import Tokenizer

    try:
        Tokenizer.from_file(str(file))
    except Exception as error:  # tokenizers raises plain Exception.
        raise ValueError(f"{file.name}: {error}") from None


def _load_in_runner(folder: Path, *, trusts_code: bool) -> None:
    """Load a tokenizer that needs transformers or remote code. An inconclusive check does not block the download."""
    command = [*_CHECK_COMMAND, str(folder), *[TRUST_REMOTE_CODE_FLAG] * trusts_code]
    try:
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_CHECK_TIMEOUT_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        return
    if result.returncode == 1:
        raise ValueError(result.stderr.decode(errors="replace").strip().rpartition("\n")[2])
