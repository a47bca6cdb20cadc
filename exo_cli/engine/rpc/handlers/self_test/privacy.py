"""Keeps host names, addresses, paths and secrets out of the self-test's report."""

import re

from exo_cli.engine.core.replay.redaction import Redactor
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import address_host

_LABEL_CHARACTERS = 8
_PATH = re.compile(r"(?<!\S)(?!\w+/s\b)\S*/\S+")  # but not a rate, such as MB/s


def label_node(node_id: str) -> str:
    """Return a prefix of the random node ID. Commands accept it, and a terminal does not turn it into a host name."""
    return node_id[:_LABEL_CHARACTERS]


def redact_message(message: str, *states: State) -> str:
    """Return an error message on one line, without paths, addresses or secrets, and with labels for node names."""
    replacements = dict[str, str]()
    for state in states:
        for node_id, node in state.nodes.items():
            for address in node.facts.all_addresses:
                replacements[address_host(address)] = "HOST"
            replacements[node.facts.name] = replacements[node_id] = label_node(node_id)
    one_line = re.sub(r"\n\s*", "; ", message)
    text = _PATH.sub("PATH", one_line)
    longest_first = sorted(filter(None, replacements), key=len, reverse=True)
    if longest_first:
        names = "|".join(map(re.escape, longest_first))
        text = re.sub(rf"(?<!\w)(?:{names})(?!\w)", lambda match: replacements[match[0]], text)
    return Redactor().redact_text(text)
