"""The result of a check of `exo doctor`."""

from dataclasses import dataclass

from exo_cli.engine.core.hints import split_hint

OK, WARNING, FAILED = "ok", "warning", "failed"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of a diagnostic check, as in `documents.Finding`. It ends with the fields of a `Diagnostic`."""

    check: str
    status: str
    detail: str
    remedy: str | None = None

    def __post_init__(self) -> None:
        """Move a remedy's advice to the detail, so that the remedy can be pasted into any shell."""
        command, advice = split_hint(self.remedy or "")
        object.__setattr__(self, "remedy", command or None)
        if advice:
            object.__setattr__(self, "detail", f"{self.detail} (remedy: {advice})")
