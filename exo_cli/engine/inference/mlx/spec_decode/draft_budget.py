"""A bound on the time that speculation may lose, in plain decode steps. A window is a pass that verifies a draft."""

from exo_cli.engine.inference.mlx.spec_decode.draft_costs import WindowCost

_INITIAL_BALANCE, _MAX_DEBT = 2.0, 8.0
_ALLOWANCE_PER_TOKEN = 0.01
_CREDIT_PER_PREDICTION = 0.125
"""What each correct prediction of the current run counts for, so that a debt does not hold up a long copy."""
_STALL_COST = 0.25
"""The cost of interrupting a lazy runner's lookahead."""


class DraftBudget:
    """The time that speculation may still lose on one instance.

    Drafts are paid from it and accepted tokens refund it, so misleading text spends about 1% on drafts. A limited debt
    carries over to the next request.
    """

    def __init__(self, balance: float = _INITIAL_BALANCE) -> None:
        self._balance = balance

    @property
    def has_surplus(self) -> bool:
        return self._balance > 0

    def allows_draft(self, n_correct: int) -> bool:
        """Return whether a draft is affordable after `n_correct` correct predictions in a row."""
        return self._balance + _CREDIT_PER_PREDICTION * n_correct >= 0

    def start_request(self) -> None:
        self._balance = min(max(self._balance, -_MAX_DEBT), _INITIAL_BALANCE)

    def add_allowance(self, n_generated: int) -> None:
        self._balance += _ALLOWANCE_PER_TOKEN * n_generated

    def charge_draft_tokens(self, count: int, token_cost: float) -> None:
        """Pay for running a draft model."""
        self._balance -= count * token_cost

    def charge_window(self, cost: WindowCost) -> None:
        """Pay for a window that runs instead of a plain step."""
        self._balance -= cost.latency - 1

    def charge_pipelined_window(self, cost: WindowCost) -> None:
        """Pay for a window that follows another through the pipeline."""
        self._balance -= cost.stage

    def charge_stall(self) -> None:
        """Pay for waiting for the latest token, which then ruled out a draft."""
        self._balance -= _STALL_COST

    def charge_recomputation(self, count: int, cost: WindowCost, length: int) -> None:
        """Pay for `count` positions that a rollback has lost, at their price in a draft of `length` tokens."""
        self._balance -= count * (cost.latency - 1) / length

    def refund_accepted(self, n_accepted: int) -> None:
        """Credit the steps that accepted draft tokens have saved."""
        self._balance += n_accepted

    def settle_window(self, estimate: WindowCost, latency: float) -> None:
        """Replace the estimate that a window was charged with its measured latency."""
        self._balance += estimate.latency - latency
