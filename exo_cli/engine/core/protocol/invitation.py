"""Join codes, pairing messages and the invitation state machine.

A join code has a public two-character invitation ID and six secret characters. With 113 million combinations and three
attempts, guessing succeeds with a probability of 1 in 38 million.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Literal

from pydantic import Field

from exo_cli.engine.core.ids import AnId
from exo_cli.engine.core.runners import Value

DOOR_PORT = 7100
OPEN_SECONDS = 600.0
TRIES = 3
# Excludes vowels, so that codes never spell words, and easily confused characters.
ALPHABET = "3467bcdfghjkmnprstvwxz"
_NAME, _WHOLE = 2, 8
_KEPT = 64

Why = Literal["wrong", "used", "old", "closed"]
Base64 = Annotated[str, Field(max_length=64, pattern=r"^[A-Za-z0-9+/]+=*$")]


@dataclass(frozen=True, slots=True)
class Code:
    """The one-time code that a user enters on the joining machine."""

    text: str = field(repr=False)

    @property
    def name(self) -> str:
        """The public prefix that identifies the invitation."""
        return self.text[:_NAME]

    @property
    def said(self) -> str:
        """The code with a hyphen for readability, e.g. `k7mr-3xwt`."""
        return f"{self.text[:4]}-{self.text[4:]}"


def parse_code(typed: str) -> Code:
    """Parse a join code, ignoring case, spaces and hyphens. Raise ValueError, without echoing the input, if invalid."""
    text = typed.strip().lower().replace("-", "").replace(" ", "")
    if len(text) != _WHOLE or not set(text) <= set(ALPHABET):
        raise ValueError("a join code must have 8 letters and digits, e.g. k7mr-3xwt")
    return Code(text)


class Knock(Value):
    """The joiner's first message: the invitation ID and its PAKE message (`half`)."""

    exo: Literal[1] = 1
    invitation: str = Field(max_length=_NAME)
    half: Base64


class Half(Value):
    """The listener's PAKE message (`half`). Both sides derive the same key only if their join codes match."""

    half: Base64


class Proof(Value):
    """The joiner's proof that it derived the session key."""

    proof: Base64


class Sealed(Value):
    """`ClusterCredentials` encrypted with the session key."""

    sealed: str = Field(max_length=1 << 15)


class Closed(Value):
    """A rejected pairing attempt. `tries` is the number of attempts left.

    `closed` is the reason: "wrong" code, already "used", "old" (expired or superseded) or "closed" (no attempts left).
    """

    closed: Why
    tries: int = Field(default=0, ge=0)


class Handover(Value):
    """The secret and addresses needed to join a cluster. `port` is the inviting node's peer port."""

    secret: str = Field(max_length=128, repr=False)
    cluster_id: AnId
    port: int = Field(ge=1, le=65535)
    addresses: tuple[Annotated[str, Field(max_length=256)], ...] = Field(default=(), max_length=64)


@dataclass(slots=True)
class Invitation:
    """An active invitation. `expires_at` is in seconds on the clock passed to `InvitationManager`."""

    code: Code
    ends_at: float
    tries: int = TRIES
    trying: int = 0


class Invitations:
    """Issues invitations and limits pairing attempts. It holds no secret other than the join code.

    At most one invitation is active. It closes when it is used, expires, is superseded or has three failed attempts.
    """

    def __init__(self) -> None:
        """Start with no active invitation."""
        self._newest: Invitation | None = None
        self._over = OrderedDict[str, Why]()

    def invite(self, draw: Callable[[], Code], now: float) -> Invitation:
        """Replace the active invitation with a new one whose ID was not used recently."""
        if (previous := self.open(now)) is not None:
            self._end(previous, "old")
        while (code := draw()).name in self._over:
            pass
        self._newest = Invitation(code, now + OPEN_SECONDS)
        return self._newest

    def open(self, now: float) -> Invitation | None:
        """Return the active invitation, or None if there is none or it has expired."""
        if self._newest is not None and now >= self._newest.ends_at:
            self._end(self._newest, "old")
        return self._newest

    def knock(self, name: str, now: float) -> Invitation | Closed:
        """Start a pairing attempt, or reject it. Every started attempt counts against the limit."""
        invitation = self.open(now)
        if invitation is None or invitation.code.name != name:
            return Closed(closed=self._over.get(name, "wrong"))
        if not invitation.tries:
            return Closed(closed="closed")
        invitation.tries -= 1
        invitation.trying += 1
        return invitation

    def judge(self, invitation: Invitation, now: float, *, is_right: bool) -> Closed | None:
        """Record an attempt's result. Return None to admit the joiner, otherwise a rejection.

        Of several concurrent attempts with the correct code, only the first is admitted.
        """
        invitation.trying -= 1
        if self.open(now) is not invitation:
            return Closed(closed=self._over.get(invitation.code.name, "old"))
        if is_right:
            self._end(invitation, "used")
            return None
        if not invitation.tries and not invitation.trying:
            self._end(invitation, "closed")
        return Closed(closed="wrong", tries=invitation.tries)

    def _end(self, invitation: Invitation, why: Why) -> None:
        self._over[invitation.code.name] = why
        self._newest = None
        if len(self._over) > _KEPT:
            self._over.popitem(last=False)
