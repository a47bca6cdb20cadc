"""Join codes, pairing messages and the invitation state machine.

A join code has a public two-character invitation ID and six secret characters. With 113 million combinations and three
attempts, guessing succeeds with a probability of 1 in 38 million.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Final, Literal

from pydantic import Field

from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.lib.frozen import FrozenModel

PAIRING_PORT = 7100
INVITATION_TTL_SECONDS = 600.0
MAX_PAIRING_ATTEMPTS = 3
# Excludes vowels, so that codes never spell words, and easily confused characters.
JOIN_CODE_ALPHABET = "3467bcdfghjkmnprstvwxz"
_ID_LENGTH, _CODE_LENGTH = 2, 8
_MAX_CLOSED_INVITATIONS = 64

PairingRejectionReason = Literal["wrong", "used", "old", "closed"]
_WRONG_CODE: Final = "wrong"
_ALREADY_USED: Final = "used"
_EXPIRED_OR_REPLACED: Final = "old"
_NO_ATTEMPTS_LEFT: Final = "closed"
Base64 = Annotated[str, Field(max_length=64, pattern=r"^[A-Za-z0-9+/]+=*$")]


@dataclass(frozen=True, slots=True)
class JoinCode:
    """The one-time code that a user enters on the joining machine."""

    text: str = field(repr=False)

    @property
    def invitation_id(self) -> str:
        """The public prefix that identifies the invitation."""
        return self.text[:_ID_LENGTH]

    @property
    def display_text(self) -> str:
        """The code with a hyphen for readability, e.g. `k7mr-3xwt`."""
        return f"{self.text[:4]}-{self.text[4:]}"


def parse_join_code(user_input: str) -> JoinCode:
    """Parse a join code, ignoring case, spaces and hyphens. Raise ValueError, without echoing the input, if invalid."""
    text = user_input.strip().lower().replace("-", "").replace(" ", "")
    if len(text) != _CODE_LENGTH or not set(text) <= set(JOIN_CODE_ALPHABET):
        raise ValueError("a join code must have 8 letters and digits, e.g. k7mr-3xwt")
    return JoinCode(text)


class PairingRequest(FrozenModel):
    """The joiner's first message: the invitation ID and its PAKE message (`half`)."""

    exo: Literal[1] = 1
    invitation: str = Field(max_length=_ID_LENGTH)
    half: Base64


class KeyExchangeResponse(FrozenModel):
    """The listener's PAKE message (`half`). Both sides derive the same key only if their join codes match."""

    half: Base64


class KeyConfirmation(FrozenModel):
    """The joiner's proof that it derived the session key."""

    proof: Base64


class EncryptedCredentials(FrozenModel):
    """`ClusterCredentials` encrypted with the session key."""

    sealed: str = Field(max_length=1 << 15)


class PairingRejection(FrozenModel):
    """A rejected pairing attempt. `tries` is the number of attempts left.

    `closed` is the reason: "wrong" code, already "used", "old" (expired or superseded) or "closed" (no attempts left).
    """

    closed: PairingRejectionReason
    tries: int = Field(default=0, ge=0)


class ClusterCredentials(FrozenModel):
    """The secret and addresses needed to join a cluster. `port` is the inviting node's peer port."""

    secret: str = Field(max_length=128, repr=False)
    cluster_id: Identifier
    port: int = Field(ge=1, le=65535)
    addresses: tuple[Annotated[str, Field(max_length=256)], ...] = Field(default=(), max_length=64)


@dataclass(slots=True)
class Invitation:
    """An active invitation. `expires_at` is in seconds on the clock passed to `InvitationManager`."""

    code: JoinCode
    expires_at: float
    attempts_left: int = MAX_PAIRING_ATTEMPTS
    attempts_in_flight: int = 0


class InvitationManager:
    """Issues invitations and limits pairing attempts. It holds no secret other than the join code.

    At most one invitation is active. It closes when it is used, expires, is superseded or has three failed attempts.
    In a `PairingRejection`, the wire field `closed` holds the reason for any rejection, even if the invitation is open.
    """

    def __init__(self) -> None:
        self._active: Invitation | None = None
        self._recent_close_reasons = OrderedDict[str, PairingRejectionReason]()  # By invitation ID.

    def invite(self, generate_code: Callable[[], JoinCode], now: float) -> Invitation:
        """Replace the active invitation with a new one, whose ID differs from those of recently closed invitations."""
        if (previous := self.get_active(now)) is not None:
            self._close(previous, reason=_EXPIRED_OR_REPLACED)
        code = generate_code()
        while code.invitation_id in self._recent_close_reasons:
            code = generate_code()
        self._active = Invitation(code, now + INVITATION_TTL_SECONDS)
        return self._active

    def get_active(self, now: float) -> Invitation | None:
        if self._active is not None and now >= self._active.expires_at:
            self._close(self._active, reason=_EXPIRED_OR_REPLACED)
        return self._active

    def begin_attempt(self, invitation_id: str, now: float) -> Invitation | PairingRejection:
        """Use up one attempt of the active invitation and return that invitation, or else return a rejection."""
        invitation = self.get_active(now)
        if invitation is None or invitation.code.invitation_id != invitation_id:
            # The ID either belongs to an invitation that has closed, or is unknown, which means a wrong code.
            reason = self._recent_close_reasons.get(invitation_id, _WRONG_CODE)
            return PairingRejection(closed=reason)  # Despite its name, `closed` holds the reason for any rejection.
        if not invitation.attempts_left:
            return PairingRejection(closed=_NO_ATTEMPTS_LEFT)
        invitation.attempts_left -= 1
        invitation.attempts_in_flight += 1
        return invitation

    def finish_attempt(self, invitation: Invitation, now: float, *, is_verified: bool) -> PairingRejection | None:
        """Record an attempt's result. Return None to admit the joiner, otherwise a rejection.

        Of several concurrent attempts with the correct code, only the first is admitted.
        A rejection's `closed` field holds the reason, and does not imply that the invitation has closed.
        """
        invitation.attempts_in_flight -= 1
        if self.get_active(now) is not invitation:  # The invitation closed during the attempt.
            reason = self._recent_close_reasons.get(invitation.code.invitation_id, _EXPIRED_OR_REPLACED)
            return PairingRejection(closed=reason)
        if is_verified:
            self._close(invitation, reason=_ALREADY_USED)
            return None
        if not invitation.attempts_left and not invitation.attempts_in_flight:
            self._close(invitation, reason=_NO_ATTEMPTS_LEFT)
        return PairingRejection(closed=_WRONG_CODE, tries=invitation.attempts_left)

    def _close(self, invitation: Invitation, reason: PairingRejectionReason) -> None:
        self._recent_close_reasons[invitation.code.invitation_id] = reason
        self._active = None
        if len(self._recent_close_reasons) > _MAX_CLOSED_INVITATIONS:
            self._recent_close_reasons.popitem(last=False)
