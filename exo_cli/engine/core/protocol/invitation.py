"""Invitations: a short code with which one machine gets into a cluster, what is said at the door, and who is let in.

A code has two characters that name the invitation, which anybody may see, and six that nobody may guess. There are 113
million of those, and three tries: one in 38 million guesses right. `Invitations` decides and keeps no secret but the
code; time is an argument. At most one invitation is open at a time. It ends when it was used, when its time is over,
after three wrong tries, or when there is a newer one.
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
# Without vowels, so that no code is a word, and without what looks like something else.
ALPHABET = "3467bcdfghjkmnprstvwxz"
_NAME, _WHOLE = 2, 8
_KEPT = 64

Why = Literal["wrong", "used", "old", "closed"]
Base64 = Annotated[str, Field(max_length=64, pattern=r"^[A-Za-z0-9+/]+=*$")]


@dataclass(frozen=True, slots=True)
class Code:
    """What somebody types on the other machine."""

    text: str = field(repr=False)

    @property
    def name(self) -> str:
        """Which invitation it belongs to; no secret."""
        return self.text[:_NAME]

    @property
    def said(self) -> str:
        """As people read it: `k7mr-3xwt`."""
        return f"{self.text[:4]}-{self.text[4:]}"


def parse_code(typed: str) -> Code:
    """A code as somebody typed it, with or without hyphens. Raises ValueError, which does not say what was typed."""
    text = typed.strip().lower().replace("-", "").replace(" ", "")
    if len(text) != _WHOLE or not set(text) <= set(ALPHABET):
        raise ValueError("a code has 8 letters and digits, like k7mr-3xwt")
    return Code(text)


class Knock(Value):
    """Who wants in begins: the invitation that it means, and its half of the exchange."""

    exo: Literal[1] = 1
    invitation: str = Field(max_length=_NAME)
    half: Base64


class Half(Value):
    """The door's half of the exchange. From here on both have a key, the same if they mean the same code."""

    half: Base64


class Proof(Value):
    """Who wants in shows that it has the key."""

    proof: Base64


class Sealed(Value):
    """What only who has the key can read: a `Handover`."""

    sealed: str = Field(max_length=1 << 15)


class Closed(Value):
    """Nobody is let in with this code. `tries`: how many are left for the right one."""

    closed: Why
    tries: int = Field(default=0, ge=0)


class Handover(Value):
    """What a machine needs to be a node of the cluster. `port`: of the node whose door it is."""

    secret: str = Field(max_length=128, repr=False)
    cluster_id: AnId
    port: int = Field(ge=1, le=65535)
    addresses: tuple[Annotated[str, Field(max_length=256)], ...] = Field(default=(), max_length=64)


@dataclass(slots=True)
class Invitation:
    """One that is open. `ends_at`: seconds of the clock that `Invitations` is told. `trying`: not judged yet."""

    code: Code
    ends_at: float
    tries: int = TRIES
    trying: int = 0


class Invitations:
    """See the module."""

    def __init__(self) -> None:
        """Nobody is invited."""
        self._newest: Invitation | None = None
        self._over = OrderedDict[str, Why]()

    def invite(self, draw: Callable[[], Code], now: float) -> Invitation:
        """Invite one machine, with a code whose name no other had of late. The invitation before ends."""
        if (before := self.open(now)) is not None:
            self._end(before, "old")
        while (code := draw()).name in self._over:
            pass
        self._newest = Invitation(code, now + OPEN_SECONDS)
        return self._newest

    def open(self, now: float) -> Invitation | None:
        """The one that is open."""
        if self._newest is not None and now >= self._newest.ends_at:
            self._end(self._newest, "old")
        return self._newest

    def knock(self, name: str, now: float) -> Invitation | Closed:
        """Somebody means this invitation. To be answered is a try, whatever comes of it."""
        invitation = self.open(now)
        if invitation is None or invitation.code.name != name:
            return Closed(closed=self._over.get(name, "wrong"))
        if not invitation.tries:
            return Closed(closed="closed")
        invitation.tries -= 1
        invitation.trying += 1
        return invitation

    def judge(self, invitation: Invitation, now: float, *, is_right: bool) -> Closed | None:
        """A try has ended; None: let it in, and nobody else. Two at once with the right code are one too many."""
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
