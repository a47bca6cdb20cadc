"""Overrides of one object's methods."""

import inspect

from exo_cli.engine.inference.patches import override_method


class Layer:
    def __call__(self, trail, suffix=""):
        return [*trail, "library" + suffix]

    def as_linear(self, trail):
        return [*trail, "head"]


def named(name):
    return lambda _self, inner, trail, **options: inner([*trail, name], **options)


CORRECTION, KERNEL, LORA = named("correction"), named("kernel"), named("lora")


def test_overrides_stack_and_affect_only_their_object():
    layer, other = Layer(), Layer()
    for override in (CORRECTION, KERNEL, LORA, LORA):
        override_method(layer, "__call__", override)
    assert layer([], suffix="!") == ["lora", "lora", "kernel", "correction", "library!"]
    assert other([]) == ["library"]


def test_innermost_override_runs_beneath_the_earlier_ones():
    layer = Layer()
    override_method(layer, "__call__", CORRECTION)
    override_method(layer, "as_linear", LORA)
    override_method(layer, "__call__", LORA)
    override_method(layer, "__call__", KERNEL, innermost=True)
    assert layer([]) == ["lora", "correction", "kernel", "library"]
    assert layer.as_linear([]) == ["lora", "head"]


def test_object_keeps_its_class_name_and_signature_and_layers_share_a_subclass():
    first, second = Layer(), Layer()
    for layer in (first, second):
        override_method(layer, "__call__", KERNEL)
    assert type(first) is type(second)
    assert isinstance(first, Layer)
    assert (type(first).__module__, type(first).__name__) == (__name__, "Layer")
    assert inspect.signature(first.__call__) == inspect.signature(Layer().__call__)
