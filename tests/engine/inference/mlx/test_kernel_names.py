"""The module through which the engine reaches `exo_kernels`."""

import ast
import inspect

from exo_cli.engine.inference.mlx import kernels


def test_the_names_that_load_are_those_that_are_type_checked():
    [block] = [node for node in ast.parse(inspect.getsource(kernels)).body if isinstance(node, ast.If)]
    assert {alias.name: node.module for node in block.body for alias in node.names} == kernels._MODULE_BY_NAME
