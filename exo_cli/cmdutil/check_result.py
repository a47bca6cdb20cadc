"""The result of a check of `exo doctor`."""

from dataclasses import dataclass

OK, WARNING, FAILED = "ok", "warning", "failed"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of a diagnostic check, as in `documents.Finding`. `remedy` is a suggested shell command."""

    check: str
    status: str
    detail: str
    remedy: str | None = None
