"""Diagnostics: the cause of a problem and its remedy.

Conditions, fallbacks, findings, status faults, incidents and `exo doctor` detect problems in their own ways, and all
describe them with this type. A fault that several of them report has one template, so that it reads the same in each.
"""

from typing import NamedTuple

from exo_cli.engine.core.hints import Hint, fill_hint, split_hint


class Diagnostic(NamedTuple):
    """A clause that says what is wrong, and a `Hint` that cures it or confirms its repair."""

    cause: str
    remedy: str = ""

    @property
    def command(self) -> str:
        """The part of the remedy that can be pasted into a shell. It may be empty."""
        return split_hint(self.remedy)[0]

    @property
    def advice(self) -> str:
        """What a person has to do before, or by, running the command. It may be empty."""
        return split_hint(self.remedy)[1]

    def fill(self, **values: object) -> Diagnostic:
        """Replace the `{name}` fields of a template."""
        return Diagnostic(self.cause.format_map(values), fill_hint(self.remedy, **values))

    def add_evidence(self, evidence: str) -> Diagnostic:
        """Append an error message or a measurement, if there is one, to the cause."""
        return self._replace(cause=f"{self.cause}: {evidence}") if evidence else self


RESTART_HOST = "exo node restart node/{host}"  # Without the name, it restarts whichever machine it is pasted on.
# Faults without a row in `CONDITION_TYPES`. A link leads from `peer` to `host`.
NODE_LOST = Diagnostic(
    "{host} is not responding",
    Hint(RESTART_HOST, "restart the node on {host}; if it runs, try exo doctor network"),
)
DATA_MISSING = Diagnostic(
    "the cluster data of {host} is missing",
    Hint("exo cluster invite", "unless its disk is unmounted, run exo cluster leave and exo cluster join on {host}"),
)
NO_QUORUM = Diagnostic(
    "no quorum (unreachable voters: {hosts}); this cluster was created with --strict",
    Hint("exo doctor network", "start or reconnect {hosts}; if permanently gone, exo cluster recover"),
)
NO_MASTER = Diagnostic(
    "the master {host} is unreachable, and a --client node cannot take over",
    Hint("exo doctor network", "start or reconnect {host}; or, on the client, exo node restart --no-client"),
)
LINK_LOST = Diagnostic(
    "the link from {peer} to {host} ({link}) went down",
    Hint("exo doctor network", "check the link between {peer} and {host}"),
)
LINK_SEVERED = Diagnostic(
    "{peer} cannot connect to {host}, which is running, and gets no connection from it",
    Hint(
        "exo doctor network",
        "check for client isolation on Wi-Fi, a guest network, a VPN or a missing route",
    ),
)
PORT_BLOCKED = Diagnostic(
    "{peer} cannot connect to ring port {port} of {host} ({link}): a firewall on {host} probably blocks TCP {ports}",
    Hint("exo cluster topology --measure", "open TCP {ports} in the firewall of {host}"),
)
SOURCE_LOST = "its source {host} is not responding"
"""The start of the error of a download that a peer was supplying."""
