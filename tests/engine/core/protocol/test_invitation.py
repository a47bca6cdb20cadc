"""Who is let in, and when a code counts no more."""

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


def drawn(*codes):
    left = iter(codes)
    return lambda: next(left)


def test_a_code_is_read_as_people_type_it():
    assert FIRST.display_text == "k7mr-3xwt"
    for typed in ("k7mr-3xwt", "K7MR3XWT", " k7-mr 3x-wt\n"):
        assert parse_join_code(typed) == FIRST
    assert not set(JOIN_CODE_ALPHABET) & set("aeiou01lq25")


@pytest.mark.parametrize("typed", ["", "k7mq-3xw", "k7mr-3xwtt", "k7mr-3xwa", "k7mr-3xw\u0661"])
def test_what_is_no_code_is_refused_without_a_word_of_it(typed):
    with pytest.raises(ValueError, match="a code has 8 letters and digits") as raised:
        parse_join_code(typed)
    assert not typed or typed not in str(raised.value)


def test_a_code_is_not_shown():
    assert "3xwt" not in repr(FIRST)
    assert "3xwt" not in repr(InvitationManager().invite(drawn(FIRST), 0.0))


def test_the_right_code_works_once():
    invitations = InvitationManager()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    assert invitations.begin_attempt(FIRST.invitation_id, 1.0) is invitation
    assert invitations.finish_attempt(invitation, 2.0, is_verified=True) is None
    assert invitations.get_active(2.0) is None
    assert invitations.begin_attempt(FIRST.invitation_id, 3.0) == PairingRejection(closed="used")


def test_of_two_with_the_right_code_at_once_one_is_let_in():
    invitations = InvitationManager()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    assert [invitations.begin_attempt(FIRST.invitation_id, 1.0) for _ in range(2)] == [invitation, invitation]
    assert invitations.finish_attempt(invitation, 2.0, is_verified=True) is None
    assert invitations.finish_attempt(invitation, 2.0, is_verified=True) == PairingRejection(closed="used")


def test_three_wrong_tries_close_the_door():
    invitations = InvitationManager()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    for left in reversed(range(MAX_PAIRING_ATTEMPTS)):
        assert invitations.begin_attempt(FIRST.invitation_id, 1.0) is invitation
        assert invitations.finish_attempt(invitation, 1.0, is_verified=False) == PairingRejection(
            closed="wrong", tries=left
        )
    assert invitations.get_active(1.0) is None
    assert invitations.begin_attempt(FIRST.invitation_id, 1.0) == PairingRejection(closed="closed")


def test_no_more_than_three_are_answered_however_many_try_at_once():
    invitations = InvitationManager()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    answers = [invitations.begin_attempt(FIRST.invitation_id, 1.0) for _ in range(MAX_PAIRING_ATTEMPTS + 2)]
    assert answers == [invitation] * MAX_PAIRING_ATTEMPTS + [PairingRejection(closed="closed")] * 2
    assert [
        invitations.finish_attempt(invitation, 1.0, is_verified=False) is None for _ in range(MAX_PAIRING_ATTEMPTS - 1)
    ] == [False, False]
    assert invitations.finish_attempt(invitation, 1.0, is_verified=True) is None


def test_an_invitation_grows_old_and_a_newer_one_ends_it():
    invitations = InvitationManager()
    first = invitations.invite(drawn(FIRST), 0.0)
    assert invitations.get_active(INVITATION_TTL_SECONDS - 0.1) is first
    assert invitations.get_active(INVITATION_TTL_SECONDS) is None
    assert invitations.begin_attempt(FIRST.invitation_id, INVITATION_TTL_SECONDS) == PairingRejection(closed="old")
    # A name says which invitation is meant, so it does not come again soon.
    second = invitations.invite(drawn(FIRST, SECOND), INVITATION_TTL_SECONDS)
    assert second.code == SECOND
    invitations.invite(drawn(FIRST, JoinCode("zzzzzzzz")), INVITATION_TTL_SECONDS)
    assert invitations.begin_attempt(SECOND.invitation_id, INVITATION_TTL_SECONDS) == PairingRejection(closed="old")


def test_who_means_another_invitation_costs_no_try():
    invitations = InvitationManager()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    assert invitations.begin_attempt(SECOND.invitation_id, 0.0) == PairingRejection(closed="wrong")
    assert invitation.attempts_left == MAX_PAIRING_ATTEMPTS


def test_a_try_that_takes_longer_than_the_invitation_lets_nobody_in():
    invitations = InvitationManager()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    assert invitations.begin_attempt(FIRST.invitation_id, INVITATION_TTL_SECONDS - 1) is invitation
    assert invitations.finish_attempt(invitation, INVITATION_TTL_SECONDS, is_verified=True) == PairingRejection(
        closed="old"
    )
