"""Mutations that each disable one election or replication safety rule."""

from collections.abc import Callable

import pytest

from exo_cli.engine.core.consensus import election
from exo_cli.engine.core.consensus.election import Election
from exo_cli.engine.core.consensus.follower import Follower
from exo_cli.engine.core.consensus.progress import ProgressTracker

Break = Callable[[pytest.MonkeyPatch], None]


def logs_behind_are_elected(patch: pytest.MonkeyPatch) -> None:
    """Grant votes to candidates whose logs are behind."""
    original = Election.handle_vote_request
    patch.setattr(
        Election,
        "handle_vote_request",
        lambda self, request, body, now, effects: original(
            self, request, body.model_copy(update={"last_index": 1 << 40, "last_term": 1 << 50}), now, effects
        ),
    )


def a_few_votes_are_enough(patch: pytest.MonkeyPatch) -> None:
    """Count every voter as having granted its vote."""
    original = Election._tally_votes

    def alone(self: Election, now: object, effects: object) -> None:
        if self._current_campaign is not None:
            self._current_campaign.votes |= set(self._context.state.voters)
        original(self, now, effects)  # type: ignore[arg-type]

    patch.setattr(Election, "_tally_votes", alone)


def epochs_are_all_one(patch: pytest.MonkeyPatch) -> None:
    """Make a takeover without quorum use the next term instead of a new epoch."""
    patch.setattr(election, "next_epoch_term", lambda term, node_id: term + 1)


def another_masters_records_are_kept(patch: pytest.MonkeyPatch) -> None:
    """Let records buffered from the previous master be appended to the new master's log."""

    def begin(self: Follower, term: int) -> None:
        self.link.term, self.link.log_matches = term, False

    patch.setattr(Follower, "_reset_for_term", begin)


def answers_do_not_wait(patch: pytest.MonkeyPatch) -> None:
    """Treat records as replicated as soon as they are durable locally."""
    patch.setattr(ProgressTracker, "replicated_index", lambda self, now: self._context.state.index)


# A seed that detects each mutation. Unit tests cover vote persistence and report resubmission.
RULES: dict[Break, int] = {
    logs_behind_are_elected: 36,
    a_few_votes_are_enough: 8,
    epochs_are_all_one: 50,
    another_masters_records_are_kept: 95,
    answers_do_not_wait: 27,
}
