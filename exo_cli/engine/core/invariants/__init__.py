"""Invariants of the event log and the cluster state.

A safety check validates one event against the preceding state. The decider never logs an event that fails one.

A convergence rule validates one entity in the state. It lists the IDs an event can affect and rechecks only those, so
its cost is independent of the state size. `convergence.scan_violations` is the reference full scan.

Healthy clusters violate convergence rules briefly (runners shut down after their instance is deleted), so a violation
becomes a finding only after a deadline on the log's clock. In logs without timestamps, a runner has until its next
status and other entities until the end of the log. A violation that no healthy cluster produces, such as a status from
an unknown runner, is reported immediately.

Where records are missing, a violation is reported only if its cause is in view; see `view`.

To add an invariant, extend `convergence.CONVERGENCE_RULES` or `safety.SAFETY_CHECKS`.
"""
