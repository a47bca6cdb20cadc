"""Join codes: parsing, single use, attempt limits and expiry."""

import pytest

from exo_cli.engine.core.protocol.invitation import (
    INVITATION_TTL_SECONDS,
    JOIN_CODE_ALPHABET,
    MAX_PAIRING_ATTEMPTS,
    InvitationManager,
    JoinCode,
    PairingRejection,
    parse_join_code,
)

FIRST, SECOND = JoinCode("k7mr3xwt"), JoinCode("bcdfghjk")


def make_code_generator(*codes):
    remaining = iter(codes)
    return lambda: next(remaining)


def test_join_code_parsing_ignores_case_and_separators():
    assert FIRST.display_text == "k7mr-3xwt"
    for text in ("k7mr-3xwt", "K7MR3XWT", " k7-mr 3x-wt\n"):
        assert parse_join_code(text) == FIRST
    assert not set(JOIN_CODE_ALPHABET) & set("aeiou01lq25")


@pytest.mark.parametrize("text", ["", "k7mq-3xw", "k7mr-3xwtt", "k7mr-3xwa", "k7mr-3xw\u0661"])
def test_invalid_join_code_is_rejected_without_echo(text):
    with pytest.raises(ValueError, match="a join code must have 8 letters and digits") as raised:
        parse_join_code(text)
    assert not text or text not in str(raised.value)


def test_repr_hides_join_code():
    assert "3xwt" not in repr(FIRST)
    assert "3xwt" not in repr(InvitationManager().invite(make_code_generator(FIRST), 0.0))


def test_join_code_is_single_use():
    invitations = InvitationManager()
    invitation = invitations.invite(make_code_generator(FIRST), 0.0)
    assert invitations.begin_attempt(FIRST.invitation_id, 1.0) is invitation
    assert invitations.finish_attempt(invitation, 2.0, is_verified=True) is None
    assert invitations.get_active(2.0) is None
    assert invitations.begin_attempt(FIRST.invitation_id, 3.0) == PairingRejection(closed="used")


def test_only_first_concurrent_valid_attempt_succeeds():
    invitations = InvitationManager()
    invitation = invitations.invite(make_code_generator(FIRST), 0.0)
    assert [invitations.begin_attempt(FIRST.invitation_id, 1.0) for _ in range(2)] == [invitation, invitation]
    assert invitations.finish_attempt(invitation, 2.0, is_verified=True) is None
    assert invitations.finish_attempt(invitation, 2.0, is_verified=True) == PairingRejection(closed="used")


def test_three_failed_attempts_close_invitation():
    invitations = InvitationManager()
    invitation = invitations.invite(make_code_generator(FIRST), 0.0)
    for remaining in reversed(range(MAX_PAIRING_ATTEMPTS)):
        assert invitations.begin_attempt(FIRST.invitation_id, 1.0) is invitation
        assert invitations.finish_attempt(invitation, 1.0, is_verified=False) == PairingRejection(
            closed="wrong", tries=remaining
        )
    assert invitations.get_active(1.0) is None
    assert invitations.begin_attempt(FIRST.invitation_id, 1.0) == PairingRejection(closed="closed")


def test_attempt_limit_applies_to_concurrent_attempts():
    invitations = InvitationManager()
    invitation = invitations.invite(make_code_generator(FIRST), 0.0)
    results = [invitations.begin_attempt(FIRST.invitation_id, 1.0) for _ in range(MAX_PAIRING_ATTEMPTS + 2)]
    assert results == [invitation] * MAX_PAIRING_ATTEMPTS + [PairingRejection(closed="closed")] * 2
    assert [
        invitations.finish_attempt(invitation, 1.0, is_verified=False) is None for _ in range(MAX_PAIRING_ATTEMPTS - 1)
    ] == [False, False]
    assert invitations.finish_attempt(invitation, 1.0, is_verified=True) is None


def test_invitation_expires_or_is_superseded():
    invitations = InvitationManager()
    first = invitations.invite(make_code_generator(FIRST), 0.0)
    assert invitations.get_active(INVITATION_TTL_SECONDS - 0.1) is first
    assert invitations.get_active(INVITATION_TTL_SECONDS) is None
    assert invitations.begin_attempt(FIRST.invitation_id, INVITATION_TTL_SECONDS) == PairingRejection(closed="old")
    # Recent invitation IDs are not reused, so that an ID is unambiguous.
    second = invitations.invite(make_code_generator(FIRST, SECOND), INVITATION_TTL_SECONDS)
    assert second.code == SECOND
    invitations.invite(make_code_generator(FIRST, JoinCode("zzzzzzzz")), INVITATION_TTL_SECONDS)
    assert invitations.begin_attempt(SECOND.invitation_id, INVITATION_TTL_SECONDS) == PairingRejection(closed="old")


def test_unknown_invitation_id_consumes_no_attempt():
    invitations = InvitationManager()
    invitation = invitations.invite(make_code_generator(FIRST), 0.0)
    assert invitations.begin_attempt(SECOND.invitation_id, 0.0) == PairingRejection(closed="wrong")
    assert invitation.attempts_left == MAX_PAIRING_ATTEMPTS


def test_attempt_finishing_after_expiry_is_rejected():
    invitations = InvitationManager()
    invitation = invitations.invite(make_code_generator(FIRST), 0.0)
    assert invitations.begin_attempt(FIRST.invitation_id, INVITATION_TTL_SECONDS - 1) is invitation
    assert invitations.finish_attempt(invitation, INVITATION_TTL_SECONDS, is_verified=True) == PairingRejection(
        closed="old"
    )
