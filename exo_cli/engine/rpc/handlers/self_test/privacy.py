"""Keeps host names, addresses, paths and secrets out of the self-test's report."""

import re

import trio

from exo_cli.engine.core.state import State
from exo_cli.engine.system.software.vocabulary import load_vocabulary

_LABEL_CHARACTERS = 8


def label_node(node_id: str) -> str:
    """Return a prefix of the random node ID. Commands accept it, and a terminal does not turn it into a host name."""
    return node_id[:_LABEL_CHARACTERS]


async def redact_message(message: str, *states: State) -> str:
    """Return an error message on one line, with only its known words, and with labels for node names."""
    from exo_cli.engine.core.replay.redaction import Redactor  # Its patterns would slow down the start of every node.

    redactor = Redactor(await trio.to_thread.run_sync(load_vocabulary))
    for state in states:
        for node_id, node in state.nodes.items():
            redactor.aliases[node.facts.name] = redactor.aliases[node_id] = label_node(node_id)
            redactor.learn_names(node.facts.model_dump(mode="json"))
    return redactor.redact_text(re.sub(r"\n\s*", "; ", message))
