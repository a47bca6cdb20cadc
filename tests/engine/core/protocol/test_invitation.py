"""Who is let in, and when a code counts no more."""

import pytest

from exo_cli.engine.core.protocol.invitation import ALPHABET, OPEN_SECONDS, TRIES, Closed, Code, Invitations, parse_code

FIRST, SECOND = Code("k7mr3xwt"), Code("bcdfghjk")


def drawn(*codes):
    left = iter(codes)
    return lambda: next(left)


def test_a_code_is_read_as_people_type_it():
    assert FIRST.said == "k7mr-3xwt"
    for typed in ("k7mr-3xwt", "K7MR3XWT", " k7-mr 3x-wt\n"):
        assert parse_code(typed) == FIRST
    assert not set(ALPHABET) & set("aeiou01lq25")


@pytest.mark.parametrize("typed", ["", "k7mq-3xw", "k7mr-3xwtt", "k7mr-3xwa", "k7mr-3xw\u0661"])
def test_what_is_no_code_is_refused_without_a_word_of_it(typed):
    with pytest.raises(ValueError, match="a code has 8 letters and digits") as raised:
        parse_code(typed)
    assert not typed or typed not in str(raised.value)


def test_a_code_is_not_shown():
    assert "3xwt" not in repr(FIRST)
    assert "3xwt" not in repr(Invitations().invite(drawn(FIRST), 0.0))


def test_the_right_code_works_once():
    invitations = Invitations()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    assert invitations.knock(FIRST.name, 1.0) is invitation
    assert invitations.judge(invitation, 2.0, is_right=True) is None
    assert invitations.open(2.0) is None
    assert invitations.knock(FIRST.name, 3.0) == Closed(closed="used")


def test_of_two_with_the_right_code_at_once_one_is_let_in():
    invitations = Invitations()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    assert [invitations.knock(FIRST.name, 1.0) for _ in range(2)] == [invitation, invitation]
    assert invitations.judge(invitation, 2.0, is_right=True) is None
    assert invitations.judge(invitation, 2.0, is_right=True) == Closed(closed="used")


def test_three_wrong_tries_close_the_door():
    invitations = Invitations()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    for left in reversed(range(TRIES)):
        assert invitations.knock(FIRST.name, 1.0) is invitation
        assert invitations.judge(invitation, 1.0, is_right=False) == Closed(closed="wrong", tries=left)
    assert invitations.open(1.0) is None
    assert invitations.knock(FIRST.name, 1.0) == Closed(closed="closed")


def test_no_more_than_three_are_answered_however_many_try_at_once():
    invitations = Invitations()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    answers = [invitations.knock(FIRST.name, 1.0) for _ in range(TRIES + 2)]
    assert answers == [invitation] * TRIES + [Closed(closed="closed")] * 2
    assert [invitations.judge(invitation, 1.0, is_right=False) is None for _ in range(TRIES - 1)] == [False, False]
    assert invitations.judge(invitation, 1.0, is_right=True) is None


def test_an_invitation_grows_old_and_a_newer_one_ends_it():
    invitations = Invitations()
    first = invitations.invite(drawn(FIRST), 0.0)
    assert invitations.open(OPEN_SECONDS - 0.1) is first
    assert invitations.open(OPEN_SECONDS) is None
    assert invitations.knock(FIRST.name, OPEN_SECONDS) == Closed(closed="old")
    # A name says which invitation is meant, so it does not come again soon.
    second = invitations.invite(drawn(FIRST, SECOND), OPEN_SECONDS)
    assert second.code == SECOND
    invitations.invite(drawn(FIRST, Code("zzzzzzzz")), OPEN_SECONDS)
    assert invitations.knock(SECOND.name, OPEN_SECONDS) == Closed(closed="old")


def test_who_means_another_invitation_costs_no_try():
    invitations = Invitations()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    assert invitations.knock(SECOND.name, 0.0) == Closed(closed="wrong")
    assert invitation.tries == TRIES


def test_a_try_that_takes_longer_than_the_invitation_lets_nobody_in():
    invitations = Invitations()
    invitation = invitations.invite(drawn(FIRST), 0.0)
    assert invitations.knock(FIRST.name, OPEN_SECONDS - 1) is invitation
    assert invitations.judge(invitation, OPEN_SECONDS, is_right=True) == Closed(closed="old")
