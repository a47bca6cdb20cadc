"""Compact text format for replica effects and cluster states in scenario files."""

import re

from exo_cli.engine.core.consensus.effects import Effects, Publish, SendRequest, SendResponse
from exo_cli.engine.core.consensus.terms import format_term
from exo_cli.engine.core.events import Event, InstanceCreated, NodeDownloadProgress, RunnerStatusUpdated
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol.log_format import decode_line
from exo_cli.engine.core.protocol.messages import LogBatch, VoteRequest, VoteResponse
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.core.state import State

_INSTANCE_ID = re.compile(r"\bi-[a-z0-9]{12}\b")
_CLUSTER_ID = re.compile(r"\bc-[a-z0-9]{12}\b")
_HEARTBEAT_TYPES = {"Pulse", "Heartbeat"}


class TranscriptFormatter:
    """Formats effects and states, aliasing generated instance IDs as i1, i2 and so on."""

    def __init__(self) -> None:
        self._aliases: dict[str, str] = {}

    def expand_id(self, short_id: str) -> str:
        """Return the full ID for an instance alias (i1) or a runner alias (i1-0)."""
        full_ids = {short: long for long, short in self._aliases.items()}
        alias, dash, rank = short_id.partition("-")
        return full_ids.get(alias, alias) + dash + rank

    def shorten_ids(self, text: str) -> str:
        """Replace the instance and cluster IDs in `text` with their aliases."""

        def assign_alias(match: re.Match[str]) -> str:
            return self._aliases.setdefault(match[0], f"i{len(self._aliases) + 1}")

        return _CLUSTER_ID.sub("c-1", _INSTANCE_ID.sub(assign_alias, text))

    def format_effects(self, node_name: str, effects: Effects) -> list[str]:
        """Return one line per effect, in execution order."""
        lines = [
            f"journal {entry.kind}{self._format_fields(entry.fields)}"
            for entry in effects.journal
            if entry.kind != "dropped"
        ]
        if effects.reset_log is not None:
            lines.append(f"reset log at {effects.reset_log.base_index}")
        lines += [
            f"append {entry.index}/{format_term(entry.term)} {format_event(entry.event)}" for entry in effects.records
        ]
        lines += [text for entry in effects.messages if (text := _format_send(entry))]
        for action in effects.actions:
            if isinstance(action, EndTask):
                lines.append(f"action EndTask {action.task_id} {action.code}: {action.error}")
            else:
                target = getattr(action, "runner_id", None) or getattr(action, "model_id", None) or action.task_id
                lines.append(f"action {action.type} {target}")
        for response in effects.responses:
            result = response.result
            rejection = f" {result.refusal.code}: {result.refusal.reason}" if result.refusal else ""
            subject = f" {result.subject}" if result.subject else ""
            text = f"{result.changed}{subject} at {result.index}" if result.status == "committed" else result.status
            lines.append(f"response {response.reply_to} {text}{rejection}")
        if effects.stop is not None:
            lines.append(f"stop {effects.stop.reason}")
        return [self.shorten_ids(f"{node_name} {entry}") for entry in lines]

    def _format_fields(self, fields: dict[str, object]) -> str:
        return "".join(f" {format_term(value) if key == 'term' else value}" for key, value in fields.items())

    def format_state(self, state: State) -> list[str]:
        lines = [
            f"index {state.index} term {format_term(state.term)} master {state.master} nodes {' '.join(state.nodes)}"
        ]
        lines += [f"instance {_format_instance(entry)}" for entry in state.instances.values()]
        lines += [f"runner {name} {entry.status.type}@{entry.attempt}" for name, entry in state.runners.items()]
        lines += [
            f"failures {name} {entry.count}{' terminal' * entry.terminal}" for name, entry in state.failures.items()
        ]
        lines += [f"task {name} {entry.task_status}" for name, entry in state.tasks.items()]
        for node_id, models in state.downloads.items():
            lines += [f"download {node_id} {entry.model_id} {entry.kind}" for entry in models.values()]
        return [self.shorten_ids(f"  {entry}") for entry in lines]


def format_event(log_event: Event) -> str:
    match log_event:
        case InstanceCreated():
            return f"InstanceCreated {_format_instance(log_event.instance)}"
        case RunnerStatusUpdated():
            return f"{log_event.runner_id} {log_event.runner_status.type}@{log_event.attempt}"
        case NodeDownloadProgress():
            progress = log_event.download_progress
            return f"download {progress.node_id} {progress.model_id} {progress.kind}"
        case _:
            names = ("instance_id", "task_id", "node_id", "master", "task_status", "reason", "incarnation", "voters")
            return " ".join(
                [log_event.type, *(str(getattr(log_event, name)) for name in names if hasattr(log_event, name))]
            )


def _format_instance(instance: Instance) -> str:
    shards = " ".join(f"{shard.node_id}:{shard.start_layer}-{shard.end_layer}" for shard in instance.shards)
    return f"{instance.instance_id} {instance.model_card.model_id} {shards}"


def _format_send(send: object) -> str | None:
    match send:
        case Publish() if isinstance(send.message, LogBatch):
            indexes = [getattr(decode_line(line.encode()), "index", None) for line in send.message.lines]
            return f"publish {indexes[0]} to {indexes[-1]}"
        case Publish() if send.message.type not in _HEARTBEAT_TYPES:
            return f"publish {send.message.type}"
        case SendRequest(message=VoteRequest() as request):
            kind = "pre-vote" if request.is_pre_vote else "vote"
            return f"request {send.address.partition(':')[0]} {kind} for term {format_term(request.term)}"
        case SendResponse(message=VoteResponse() as response):
            return f"{'grant' if response.granted else 'refuse'} {'pre-vote' if response.is_pre_vote else 'vote'}"
        case SendRequest():
            return f"request {send.address.partition(':')[0]} {send.message.type}"
        case _:
            return None
