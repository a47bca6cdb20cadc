"""Mutations that each disable one election or replication safety rule.

Unit tests cover vote persistence and report resubmission.
"""

import pytest

from exo_cli.engine.core.consensus import election
from exo_cli.engine.core.consensus.election import Election
from exo_cli.engine.core.consensus.follower import Follower
from exo_cli.engine.core.consensus.progress import ProgressTracker
from exo_cli.engine.core.consensus.terms import next_term


def skip_log_freshness_check(patch: pytest.MonkeyPatch) -> None:
    """Grant votes to candidates whose logs are behind."""
    original = Election.handle_vote_request
    patch.setattr(
        Election,
        "handle_vote_request",
        lambda self, request, body, now, effects: original(
            self, request, body.model_copy(update={"last_index": 1 << 40, "last_term": 1 << 50}), now, effects
        ),
    )


def skip_quorum_check(patch: pytest.MonkeyPatch) -> None:
    """Count every voter as having granted its vote."""
    original = Election._tally_votes

    def tally_unanimously(self: Election, now: object, effects: object) -> None:
        if self._current_campaign is not None:
            self._current_campaign.votes |= set(self._context.state.voters)
        original(self, now, effects)  # type: ignore[arg-type]

    patch.setattr(Election, "_tally_votes", tally_unanimously)


def disable_epochs(patch: pytest.MonkeyPatch) -> None:
    """Make a takeover without quorum use the next term instead of a new epoch."""
    patch.setattr(election, "next_epoch_term", lambda term, tag, nonce: next_term(term))


def keep_buffered_records_across_terms(patch: pytest.MonkeyPatch) -> None:
    """Let records buffered from the previous master be appended to the new master's log."""

    def reset_link_only(self: Follower, term: int) -> None:
        self.link.term, self.link.log_matches = term, False

    patch.setattr(Follower, "_reset_for_term", reset_link_only)


def skip_replication_wait(patch: pytest.MonkeyPatch) -> None:
    """Treat records as replicated as soon as they are durable locally."""
    patch.setattr(ProgressTracker, "replicated_index", lambda self, now: self._context.state.index)
