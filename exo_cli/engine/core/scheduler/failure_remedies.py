"""What to do about an instance whose runner or download has failed. Errors, status and replay all suggest these."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from exo_cli.engine.core.diagnostics import RESTART_HOST
from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.failure_causes import Defect, FailureCause
from exo_cli.engine.core.hints import Hint, fill_hint
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG
from exo_cli.engine.core.placement.command_line import format_place_command
from exo_cli.engine.core.scheduler.model_specs import restore_command
from exo_cli.engine.core.state import State

_RESTART = "exo runners restart {instance}"
_RETRY = Hint(_RESTART, "after fixing the cause")
_THEN_RETRY = f"after fixing the cause, run {_RESTART}"
_LOGS = Hint("exo runners logs {runner_id}", "this shows what the runner did before it failed")
_LOGS_THEN_RETRY = Hint("exo runners logs {runner_id}", f"see what the runner did; {_THEN_RETRY}")
_SHORTEN = "or place with a smaller --context"
_RESTORE_MODEL = Hint(_RESTART, "first restore {source} on {host}; or its RAM or GPU may be faulty")
_VERIFY_MODEL = Hint(
    f"exo models verify {{model}} && {_RESTART}",
    "run this on {host}; if the model is intact, the RAM or GPU may be faulty",
)
# Only the runner's own log can explain the other causes.
_HINT_BY_CAUSE: Final[Mapping[FailureCause | None, str]] = {
    FailureCause.HOST_MEMORY: Hint(_RESTART, f"first free memory on {{host}} or raise its limit; {_SHORTEN}"),
    FailureCause.DEVICE_MEMORY: Hint(_RESTART, f"first close other programs on the GPU of {{host}}; {_SHORTEN}"),
    FailureCause.FILE_MISSING: Hint(_RESTART, "first restore {path} on {host}, or mount its disk"),
    FailureCause.FILE_CHANGED: Hint(_RESTART, "this fetches {path} again"),
    FailureCause.FILE_UNREADABLE: Hint(_RESTART, "first check the permissions and the disk of {path} on {host}"),
    FailureCause.DISK_FULL: Hint(_RESTART, "first free disk space on {host}"),
    FailureCause.RESOURCE_LIMIT: Hint(
        _RESTART, "first raise the file and process limits (ulimit -n, -u) on {host} and restart its node"
    ),
    FailureCause.INSTALLATION: Hint(_RESTART, "first reinstall what is missing on {host}; exo doctor there says how"),
    FailureCause.SERVER: Hint(
        _RESTART, "first start the server; if its model, context or key changed, repeat exo adopt"
    ),
    FailureCause.KV_OVERFLOW: Hint(_RESTART, f"first free memory on {{host}} for a float32 cache; {_SHORTEN}"),
    FailureCause.SIGNAL: Hint(_RESTART, "first stop the program that kills runners on {host}, such as earlyoom"),
}
_HINTS_BY_DEFECT: Final[Mapping[Defect | None, tuple[str, ...]]] = {
    Defect.UNSUPPORTED_MODEL: (Hint("exo models search", "find a supported model"), _LOGS),
    Defect.OLD_LLAMACPP: (
        Hint("exo engine install", "on {host}, then restart the node; if that is not enough, add --release latest"),
    ),
    Defect.NO_BACKEND: (Hint("exo doctor", f"run this on {{host}}; {_THEN_RETRY}"),),
    Defect.BAD_SERVER: (Hint("exo runners logs {runner_id}", f"fix servers.toml on {{host}}, then run {_RESTART}"),),
    Defect.PACKAGE_CHANGED: ("exo node restart {node_id}",),
    Defect.REMOTE_CODE: (Hint(f"{RESTART_HOST} {TRUST_REMOTE_CODE_FLAG}", f"run this on {{host}}, then {_RESTART}"),),
}


class Failure(NamedTuple):
    """Where and why an instance failed. A download has no `runner_id`."""

    node_id: str = ""
    host: str = ""
    cause: FailureCause | None = None
    path: str | None = None
    runner_id: str = ""


def find_failure(state: State, instance: Instance) -> Failure:
    """Return where and why an instance failed. If nothing has failed, all the fields of the result are empty."""
    names = {node_id: node.facts.name for node_id, node in state.nodes.items()}
    for progress in state.downloads_of(instance):  # Check the downloads first, because the runners depend on them.
        if progress.kind is DownloadKind.FAILED:
            cause = FailureCause.DISK_FULL if progress.missing_disk_bytes else progress.cause
            host = names.get(progress.node_id, progress.node_id)
            return Failure(node_id=progress.node_id, host=host, cause=cause, path=progress.path)
    if (crash := state.failures.get(instance.instance_id)) is None:  # This record describes the last runner failure.
        return Failure()
    node_id = state.node_of_runner(crash.runner_id) or ""
    host = names.get(node_id, node_id)
    return Failure(node_id=node_id, host=host, cause=crash.cause, path=crash.path, runner_id=crash.runner_id)


def list_failure_hints(state: State, instance: Instance, *, is_retried: bool = False) -> list[str]:
    """Return hints for an instance that is down, best first.

    Status and replay show only the first, so it must name every step. Without a known remedy, suggest the logs and a
    restart, unless exo still retries the instance (`is_retried`).
    """
    failure = find_failure(state, instance)
    if failure.cause is FailureCause.FILE_CHANGED and instance.model_card.path:  # A local model cannot be fetched.
        place = format_place_command(restore_command(state, instance), instance.model_card.path)
        advice = f"this loads {failure.path} as it is now: run it where the model was placed"
        return [Hint(place, advice)]
    templates = _list_specific_hints(state, instance, failure)
    if not templates and not is_retried:
        templates = (_LOGS_THEN_RETRY,) if failure.runner_id else (_RETRY,)
    model_id = instance.model_card.model_id
    source = instance.model_card.path or model_id
    values = {**failure._asdict(), "instance": instance.instance_id, "source": source, "model": model_id}
    return [fill_hint(template, **values) for template in templates]


def _list_specific_hints(state: State, instance: Instance, failure: Failure) -> tuple[str, ...]:
    """Return the hint templates for a failure whose remedy is known, or none."""
    if failure.cause in _HINT_BY_CAUSE:
        return (_HINT_BY_CAUSE[failure.cause],)
    defect = state.failures[instance.instance_id].defect if failure.runner_id else None
    if defect is Defect.NAN_LOGITS:  # The weights may be corrupt.
        is_from_hub = bool(instance.model_card.commit)  # Only the hub publishes checksums to verify against.
        return (_VERIFY_MODEL,) if is_from_hub else (_RESTORE_MODEL,)
    return _HINTS_BY_DEFECT.get(defect, ())
