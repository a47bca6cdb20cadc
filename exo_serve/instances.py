"""Read a node's list of instances, without importing the server's packages."""

from exo_cli.api import rpc


def select_matches(reply: rpc.InstanceList) -> list[rpc.Instance]:
    """Return the instances of the model that was asked for. `items` has those of all models."""
    return [item for item in reply["items"] if item.get("instance_id") in reply.get("matches", ())]


def is_adopted(instance: rpc.Instance) -> bool:
    """Return whether another program's server runs an instance."""
    return instance.get("engine", "").startswith("adopted:")
