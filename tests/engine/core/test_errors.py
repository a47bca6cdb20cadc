"""Error classes, exit codes and conversion of rejections to errors."""

import pytest

from exo_cli.engine.core.errors import (
    ExitCode,
    ExoError,
    FailedError,
    InfeasibleError,
    Rejection,
    error_class_for_exit_code,
    rejection_to_error,
)
from exo_cli.engine.core.protocol.messages import ErrorResponse

ERROR_CLASSES = ExoError.__subclasses__()


def test_abstract_error_cannot_be_raised():
    with pytest.raises(TypeError, match="abstract"):
        raise ExoError("no")


@pytest.mark.parametrize("error_class", ERROR_CLASSES, ids=lambda cls: cls.__name__)
def test_every_error_class_has_code_and_exit_code(error_class):
    error = error_class("one line", "exo runners", details={"needed": 1})
    assert (error.message, error.hints, str(error)) == ("one line", ("exo runners",), "one line")
    assert error.details == {"needed": 1}
    assert isinstance(error.exit_code, ExitCode)
    assert error.exit_code != ExitCode.OK
    assert error.code
    assert error_class.__name__.endswith("Error")
    assert error_class.__doc__


def test_error_codes_are_unique():
    assert (
        len({cls.code for cls in ERROR_CLASSES}) == len({cls.exit_code for cls in ERROR_CLASSES}) == len(ERROR_CLASSES)
    )


def test_error_instance_can_override_codes():
    error = FailedError("no", code="read_only", exit_code=ExitCode.UNAVAILABLE)
    assert (error.code, error.exit_code) == ("read_only", ExitCode.UNAVAILABLE)
    assert InfeasibleError("no").exit_code == ExitCode.INFEASIBLE == 9


def test_exit_codes_are_the_documented_numbers():
    assert {code.name: int(code) for code in ExitCode} == {
        "OK": 0, "FAILED": 1, "USAGE": 2, "NOT_FOUND": 3, "AUTH": 4, "UNAVAILABLE": 5, "TIMEOUT": 6, "BAD_STATE": 7,
        "PENDING": 8, "INFEASIBLE": 9, "DIFFERS": 10, "CONFLICT": 11, "BAD_DATA": 12, "DIVERGED": 13, "INTERNAL": 70,
    }  # fmt: skip


def test_rejection_compares_by_value_and_defaults_to_failed():
    assert Rejection("x", "why") == Rejection("x", "why")
    assert Rejection("x", "why").exit_code == ExitCode.FAILED


def test_exit_code_maps_to_error_class_or_failed_error():
    assert {error_class_for_exit_code(int(cls.exit_code)) for cls in ERROR_CLASSES} == set(ERROR_CLASSES)
    assert {error_class_for_exit_code(code) for code in (0, 8, 10, 13, 99, -1)} == {FailedError}


def test_rejection_converts_to_error_by_exit_code():
    error = rejection_to_error(Rejection("too_big", "no capacity", "exo node list", ExitCode.INFEASIBLE, {"needed": 1}))
    assert isinstance(error, InfeasibleError)
    assert (error.code, error.message, error.hints, error.details) == (
        "too_big", "no capacity", ("exo node list",), {"needed": 1},
    )  # fmt: skip
    remote_error = rejection_to_error(ErrorResponse(code="odd", reason="from a newer version", exit_code=99))
    assert (type(remote_error), remote_error.exit_code, remote_error.hints) == (FailedError, ExitCode.FAILED, ())
    assert rejection_to_error(Rejection("later", "not yet", None, ExitCode.PENDING)).exit_code == ExitCode.PENDING
