"""Engines that are tried in this process leave it as it was: what others compute here is compared bit by bit."""

import pytest

from exo_cli.engine.inference.mlx.cpu import ops


@pytest.fixture(autouse=True, scope="session")
def unhurried():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ops, "install_cpu_ops", lambda: None)
        yield
