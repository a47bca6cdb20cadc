"""Mutations that bring back six consensus bugs."""

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.election import Election
from exo_cli.engine.core.protocol.commands import ReportRunner
from exo_cli.engine.core.scheduler import partition_merge
from exo_cli.engine.core.scheduler.runner_reconciler import Reconciler


def displace_rejoining_instances(patch):
    patch.setattr(partition_merge, "_is_rejoining", lambda *_: False)


def campaign_against_any_rival(patch):
    patch.setattr(Election, "would_lose_to_rival", lambda *_: False)


def ask_only_members_for_votes(patch):
    original = Election._request_votes

    def request_votes(self, campaign, voters, effects):
        original(self, campaign, self._context.state.nodes.keys() & voters, effects)

    patch.setattr(Election, "_request_votes", request_votes)


def forget_the_term_that_deposed_a_master(patch):
    original = Election.resolve_master_conflict

    def resolve_master_conflict(self, *arguments):
        term = self._highest_voter_term
        original(self, *arguments)
        self._highest_voter_term = term

    patch.setattr(Election, "resolve_master_conflict", resolve_master_conflict)


def never_report_a_missing_runner(patch):
    """Once a runner's status has been logged, report it to a state that lacks the runner only after a pause."""
    original = Reconciler.list_differences

    def list_differences(self, state, *arguments):
        once_logged = vars(self).setdefault("once_logged", {})
        once_logged |= {key: (runner.attempt, runner.status) for key, runner in state.runners.items()}
        for report in original(self, state, *arguments):
            if isinstance(report, ReportRunner) and report.runner_id not in state.runners:
                is_repeat = once_logged.get(report.runner_id) == (report.attempt, report.status)
                if is_repeat and not self.local.runners[report.runner_id].is_resumed(state):
                    continue
            yield report

    patch.setattr(Reconciler, "list_differences", list_differences)


def report_a_missing_runner_only_after_a_snapshot(patch):
    never_report_a_missing_runner(patch)
    original = ReplicaContext.restore

    def restore(self, *arguments):
        original(self, *arguments)
        self.reconciler.once_logged = {}

    patch.setattr(ReplicaContext, "restore", restore)
