"""What `exo doctor` asks this machine's node about: itself, the others, and what does not go on."""

from collections.abc import Iterator

from exo_cli import __version__
from exo_cli.api import Client, Host
from exo_cli.commands.doctor.finding import NOTE, WELL, WRONG, Finding
from exo_cli.commands.doctor.network import known, looked_at
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.installation import upgrade_command


def node(client: Client) -> Iterator[Finding]:
    """The node that answers here."""
    item: Message = client.call("node")["item"]
    hello = client.hello
    yield Finding("node", WELL, f"{item['node_id']} ({item['name']}) runs, pid {hello.get('pid')}")
    if hello.get("version") != __version__:
        older = f"it runs exo {hello.get('version')}, and this is {__version__}"
        yield Finding("node", WRONG, older, "exo node stop && exo node start --detach")
    if item.get("read_only"):
        yield Finding("node", WRONG, f"its log cannot be written: {item['read_only']}", f"df -h {item.get('log_dir')}")
    if item.get("phase") == "seeking":
        tried = "; ".join(f"{address}: {why}" for address, why in item["tried"].items())
        yield Finding("node", WRONG, f"it has found no master yet ({tried or 'nobody answers'})", "exo doctor network")
    if item.get("chaos"):
        yield Finding("node", NOTE, f"--chaos {item['chaos']} is on: it loses or delays messages", "exo node stop")


def versions(client: Client) -> Iterator[Finding]:
    """Nodes of several versions may misunderstand each other."""
    nodes: list[Message] = client.call("nodes")["items"]
    there = {str(each["version"]) for each in nodes}
    if len(there) > 1:
        which = ", ".join(f"{each['name']} {each['version']}" for each in nodes)
        yield Finding("versions", WRONG, f"the nodes differ: {which}", upgrade_command())
    else:
        yield Finding("versions", WELL, f"{len(nodes)} node{'s' * (len(nodes) != 1)}, exo {', '.join(there)}")


def faults(client: Client) -> Iterator[Finding]:
    """What the cluster itself says is not as it should be."""
    told: list[Message] = client.call("status")["item"].get("faults") or []
    for each in told:
        state = WRONG if each.get("fatal") else NOTE
        yield Finding("cluster", state, f"{each.get('id')} {each.get('what')}", "exo runners why")
    if not told:
        yield Finding("cluster", WELL, "nothing is waited for")


def others(host: Host) -> Iterator[Finding]:
    """Whether the other nodes can be reached from here."""
    if not (addresses := known(host)):
        return
    bad = [item for item in looked_at(host, addresses) if item["state"] != WELL]
    for peer, what in dict.fromkeys((item["peer"], item["state"]) for item in bad):
        yield Finding("network", WRONG, f"{peer} is {what}", f"exo doctor network {peer}")
    if not bad:
        yield Finding("network", WELL, f"{', '.join(addresses)} can be reached")
