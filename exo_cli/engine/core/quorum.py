"""The cause and remedy of a lost quorum, as status and replay report it."""

from collections.abc import Mapping

from exo_cli.engine.core.diagnostics import NO_QUORUM, Diagnostic
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.state import State


def diagnose_no_quorum(state: State, missing: Mapping[str, str]) -> Diagnostic:
    """Explain a lost quorum, given the unreachable voters' names by ID. One that has left cannot be started again."""
    departed_ids = missing.keys() - state.roster.keys()
    hosts = [name for node_id, name in missing.items() if node_id not in departed_ids]
    remedy = NO_QUORUM.fill(hosts=", ".join(hosts)).remedy
    if departed_ids:
        hosts.append(f"{len(departed_ids)} that left the cluster")
        if not state.is_majority(state.roster):
            remedy = Hint("exo cluster recover", "on one machine; too few voters remain to form a quorum")
    return Diagnostic(NO_QUORUM.fill(hosts=", ".join(hosts)).cause, remedy)
