"""Read a node's list of instances, without importing the server's packages."""

from exo_cli.api import rpc


def select_matches(reply: rpc.InstanceList) -> list[rpc.Instance]:
    """Return the instances of the model that was asked for. `items` has those of all models."""
    return [item for item in reply["items"] if item.get("instance_id") in reply.get("matches", ())]


def is_hosted(instance: rpc.Instance) -> bool:
    """Return whether a server that its node starts runs an instance."""
    return instance.get("engine", "").startswith("hosted:")


def is_adopted(instance: rpc.Instance) -> bool:
    """Return whether an adopted server runs an instance."""
    return instance.get("engine", "").startswith("adopted:")
