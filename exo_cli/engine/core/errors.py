"""Exit codes, rejections and user-facing errors.

The decider returns a `Rejection` for an invalid command and asserts on impossible states. The I/O layers, the CLI and
the checks that precede a command raise `ExoError` subclasses.
"""

from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from pydantic import ValidationError


class ExitCode(IntEnum):
    """Process exit codes, as documented in exo-exit-codes(7)."""

    OK = 0
    FAILED = 1
    USAGE = 2
    NOT_FOUND = 3
    AUTH = 4
    UNAVAILABLE = 5
    TIMEOUT = 6
    BAD_STATE = 7
    PENDING = 8
    INFEASIBLE = 9
    DIFFERS = 10
    CONFLICT = 11
    BAD_DATA = 12
    DIVERGED = 13
    INTERNAL = 70


@dataclass(frozen=True, slots=True)
class Rejection:
    """The result of a rejected command or report: a stable code, a one-line reason and a suggested command."""

    code: str
    reason: str
    hint: str | None = None
    exit_code: ExitCode = ExitCode.FAILED
    details: dict[str, object] = field(default_factory=dict[str, object])


class ExoError(Exception):
    """Abstract base of user-facing errors: a one-line message, a machine-readable code and runnable hints."""

    code = "failed"
    exit_code = ExitCode.FAILED

    def __init__(
        self,
        message: str,
        *hints: str,
        code: str | None = None,
        exit_code: ExitCode | None = None,
        details: dict[str, object] | None = None,
    ) -> None:
        """Create an error. `code` and `exit_code` override the class defaults, e.g. for an error sent by a node."""
        if type(self) is ExoError:
            raise TypeError("ExoError is abstract: raise a subclass")
        super().__init__(message)
        self.message = message
        self.hints = hints
        self.code = code or type(self).code
        self.exit_code = type(self).exit_code if exit_code is None else exit_code
        self.details: dict[str, object] = details or {}


PERMANENT: dict[str, object] = {"permanent": True}
"""The `details` of an error that retrying cannot fix."""


class FailedError(ExoError):
    """A rejection or failure that has no more specific class."""


class UsageError(ExoError):
    """An invalid flag or argument."""

    code, exit_code = "usage", ExitCode.USAGE


class NotFoundError(ExoError):
    """The requested resource does not exist."""

    code, exit_code = "not_found", ExitCode.NOT_FOUND


class AuthError(ExoError):
    """Permission was denied or a key is invalid."""

    code, exit_code = "auth", ExitCode.AUTH


class UnavailableError(ExoError):
    """The node or master is unreachable, or a stream was lost."""

    code, exit_code = "unavailable", ExitCode.UNAVAILABLE


class WaitTimeoutError(ExoError):
    """A wait timed out. The message includes the last observed status."""

    code, exit_code = "timeout", ExitCode.TIMEOUT


class BadStateError(ExoError):
    """An awaited resource failed permanently, or a generation ended with an error."""

    code, exit_code = "bad_state", ExitCode.BAD_STATE


class InfeasibleError(ExoError):
    """No placement fits."""

    code, exit_code = "infeasible", ExitCode.INFEASIBLE


class ConflictError(ExoError):
    """A name or revision conflicts with an existing one."""

    code, exit_code = "conflict", ExitCode.CONFLICT


class BadDataError(ExoError):
    """A file is unreadable, corrupt or in a newer format."""

    code, exit_code = "bad_data", ExitCode.BAD_DATA


class InternalError(ExoError):
    """A bug in exo, or an exception raised by a plugin."""

    code, exit_code = "internal", ExitCode.INTERNAL


class RejectionLike(Protocol):
    """The fields shared by `Rejection` and its wire form, `ErrorResponse`."""

    @property
    def code(self) -> str:
        """The stable, machine-readable error code."""

    @property
    def reason(self) -> str:
        """The human-readable error message."""

    @property
    def hint(self) -> str | None:
        """A suggested command to run."""

    @property
    def exit_code(self) -> int:
        """The process exit code."""

    @property
    def details(self) -> dict[str, object]:
        """Machine-readable context for the error."""


_ERROR_CLASSES: dict[int, type[ExoError]] = {int(kind.exit_code): kind for kind in ExoError.__subclasses__()}


def error_class_for_exit_code(exit_code: int) -> type[ExoError]:
    """Return the `ExoError` subclass for an exit code, defaulting to `FailedError`."""
    return _ERROR_CLASSES.get(exit_code, FailedError)


def rejection_to_error(rejection: RejectionLike) -> ExoError:
    """Convert a rejection to an exception. An unknown exit code becomes `FAILED`."""
    exit_code = ExitCode(rejection.exit_code) if rejection.exit_code in set(ExitCode) else ExitCode.FAILED
    hints = (rejection.hint,) if rejection.hint else ()
    error_class = error_class_for_exit_code(exit_code)
    return error_class(
        rejection.reason, *hints, code=rejection.code, exit_code=exit_code, details=dict(rejection.details)
    )


def format_validation_error(error: ValidationError) -> str:
    """Format the first pydantic validation error as `FIELD: problem`."""
    problem = error.errors()[0]
    field_path = ".".join(map(str, problem["loc"]))
    return f"{field_path}: {problem['msg']}"[:300].removeprefix(": ")
