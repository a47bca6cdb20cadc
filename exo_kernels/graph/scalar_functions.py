"""The IR of MLX's elementwise primitives. Floats are computed as float32, and integers and booleans as int64."""

import math
import operator
from collections.abc import Callable
from typing import Any

import mlx.core as mx

from exo_kernels.codegen.emitter import Pointer, Value, vector_type
from exo_kernels.codegen.jit import FLOAT, INT, IR_TYPES, LONG, ir

FLOAT_TYPES = {mx.float32: "float32", mx.float16: "float16", mx.bfloat16: "bfloat16"}
_SIGNED_TYPES = (mx.int8, mx.int16, mx.int32, mx.int64)
DTYPES = {*FLOAT_TYPES, *_SIGNED_TYPES, mx.bool_, mx.uint8, mx.uint16, mx.uint32}
"""uint64 is absent, because it would be compared and divided as a signed number."""
_MAX_EXPONENT = 126.0
_ERF_COEFFICIENTS = (1.061405429, -1.453152027, 1.421413741, -0.284496736, 0.254829592)
"""Abramowitz and Stegun, formula 7.1.26, with an absolute error of 1.5e-7."""


def load(pointer: Pointer, dtype: mx.Dtype, lanes: int) -> Value:
    """Load elements of `dtype` as float32 or int64."""
    if dtype in FLOAT_TYPES:
        return pointer.cast(FLOAT_TYPES[dtype]).load(lanes)
    stored_type = vector_type(ir.IntType(8 * dtype.size), lanes)
    return _extend(Value(pointer.builder, pointer.builder.load(pointer.ir, typ=stored_type, align=1)), dtype)


def store(pointer: Pointer, dtype: mx.Dtype, value: Value) -> None:
    """Store float32 or int64 lanes as elements of `dtype`."""
    pointer.builder.store(_narrow(value, dtype).ir, pointer.ir, align=1)


def round_to(value: Value, dtype: mx.Dtype) -> Value:
    """Round a value to what an array of `dtype` would hold, and return it as float32 or int64 again."""
    if dtype == mx.bool_:
        return _comparison("!=")(value, value.like(0))
    if _is_float(value) and dtype not in FLOAT_TYPES:
        value = value.convert("fptosi", LONG)
    elif not _is_float(value) and dtype in FLOAT_TYPES:
        value = value.convert("sitofp", FLOAT)
    return _extend(_narrow(value, dtype), dtype)


def _is_float(value: Value) -> bool:
    return bool(value.ir.type.element == FLOAT)


def _narrow(value: Value, dtype: mx.Dtype) -> Value:
    if dtype == mx.bfloat16:
        return value.to_bfloat16()
    if dtype in FLOAT_TYPES:
        return value.convert("fptrunc", IR_TYPES[FLOAT_TYPES[dtype]])
    return value.convert("trunc", ir.IntType(8 * dtype.size))


def _extend(value: Value, dtype: mx.Dtype) -> Value:
    if dtype == mx.bfloat16:
        return (value.convert("zext", INT) << 16).view(FLOAT, value.lanes)
    if dtype in FLOAT_TYPES:
        return value.convert("fpext", FLOAT)
    return value.convert("sext" if dtype in _SIGNED_TYPES else "zext", LONG)


def _compare_lanes(comparison: str, x: Value, y: Value) -> Value:
    builder = x.builder
    compare_floats = builder.fcmp_unordered if comparison == "!=" else builder.fcmp_ordered
    return Value(builder, (compare_floats if _is_float(x) else builder.icmp_signed)(comparison, x.ir, y.ir))


def _comparison(comparison: str) -> Callable[[Value, Value], Value]:
    return lambda x, y: _compare_lanes(comparison, x, y).convert("zext", LONG)


def _keep_nan(result: Value, x: Value) -> Value:
    return result.replace(_compare_lanes("!=", x, x), x)


def _maximum(x: Value, y: Value) -> Value:
    return _keep_nan(x.at_least(y), y)


def _negative(x: Value) -> Value:
    return x * -1


def _abs(x: Value) -> Value:
    return x.math("fabs") if _is_float(x) else x.at_least(x * -1)


def _exp(x: Value) -> Value:
    exponent = x * (1 / math.log(2))
    result = exponent.exp2().replace(exponent.less_than(-_MAX_EXPONENT), 0.0)
    return result.replace(x.like(_MAX_EXPONENT).less_than(exponent), math.inf)


def _expm1(x: Value) -> Value:
    series = x * (((x * (1 / 24) + 1 / 6) * x + 0.5) * x + 1.0)
    return (_exp(x) - 1.0).replace(_abs(x).less_than(0.05), series)


def _sigmoid(x: Value) -> Value:
    # The bound keeps products with the result out of the subnormal range, which is very slow.
    return x.like(1.0) / ((x * (-1 / math.log(2))).at_most(100.0).exp2() + 1.0)


def _tanh(x: Value) -> Value:
    square = x * x
    series = x * ((square * (2 / 15) - 1 / 3) * square + 1.0)
    return (_sigmoid(x * 2.0) * 2.0 - 1.0).replace(square.less_than(0.01), series)


def _erf(x: Value) -> Value:
    """Emit erf(|x|) = 1 - P(t) * exp(-x^2), where t = 1 / (1 + 0.3275911 * |x|), and give it the sign of x."""
    t = x.like(1.0) / (_abs(x) * 0.3275911 + 1.0)
    polynomial = x.like(0.0)
    for coefficient in _ERF_COEFFICIENTS:
        polynomial = (polynomial + coefficient) * t
    magnitude = x.like(1.0) - polynomial * _exp(x * x * -1.0)
    return magnitude.math("copysign", x)


def _log1p(x: Value) -> Value:
    """Emit log(1 + x) * x / ((1 + x) - 1), which corrects for the rounding of 1 + x.

    The method is theorem 4 of Goldberg, "What every computer scientist should know...".
    """
    total = x + 1.0
    correction = x / (total - 1.0)
    is_huge = _compare_lanes("==", total, x)  # For an infinite x, the correction is NaN.
    correction = correction.replace(is_huge, 1.0)
    result = total.math("log") * correction
    is_tiny = _compare_lanes("==", total, x.like(1.0))  # The correction divides by 0, and log(1 + x) rounds to x.
    return result.replace(is_tiny, x)


def _log_add_exp(x: Value, y: Value) -> Value:
    distance = _abs(x - y).replace(_compare_lanes("==", x, y), 0.0)  # Equal infinities would give NaN.
    return _maximum(x, y) + _log1p(_exp(distance * -1.0))


def _floor_divide(x: Value, y: Value) -> Value:
    """Divide and round down. An integer divisor of 0 counts as 1."""
    if _is_float(x):
        return (x / y).math("floor")
    is_zero = _compare_lanes("==", y, y.like(0))
    divisor = y.replace(is_zero, 1)  # Select 1 in the lanes where y is 0, because the CPU would trap.
    quotient = Value(x.builder, x.builder.sdiv(x.ir, divisor.ir))
    remainder = x - quotient * divisor
    # `sdiv` rounds toward zero, which is up if the remainder and the divisor have opposite signs.
    was_rounded_up = (remainder ^ divisor).less_than(0) & _compare_lanes("!=", remainder, x.like(0))
    return quotient - was_rounded_up.convert("zext", LONG)  # Subtract 1 in the lanes that were rounded up.


def _sort_key(x: Value) -> Value:
    """Map floats to integers in the same order. NaN gets a place too, so that sorting always permutes."""
    bits = (x + 0.0).view(INT, x.lanes).convert("sext", LONG)
    return bits.replace(bits.less_than(0), bits.like(-(1 << 31)) - bits)


def _intrinsic(name: str) -> Callable[..., Value]:
    return lambda x, *others: x.math(name, *others) if _is_float(x) else x


FUNCTIONS: dict[str, Callable[..., Any]] = {
    "Abs": _abs,
    "Add": operator.add,
    "AsType": lambda x: x,
    "Divide": operator.truediv,
    "Erf": _erf,
    "Exp": _exp,
    "Expm1": _expm1,
    "FloorDivide": _floor_divide,
    "Log1p": _log1p,
    "LogAddExp": _log_add_exp,
    "LogicalAnd": operator.mul,
    "LogicalNot": lambda x: x.like(1) - x,
    "LogicalOr": operator.add,
    "Maximum": _maximum,
    "Minimum": lambda x, y: _keep_nan(x.at_most(y), y),
    "Multiply": operator.mul,
    "Negative": _negative,
    "Remainder": lambda x, y: x - _floor_divide(x, y) * y,
    "Rsqrt": lambda x: x.like(1.0) / x.math("sqrt"),
    "Select": lambda condition, x, y: x.replace(condition.less_than(1), y),
    "Sigmoid": _sigmoid,
    "Sign": lambda x: _comparison(">")(x, x.like(0)) - _comparison("<")(x, x.like(0)),
    "SortKey": _sort_key,
    "Square": lambda x: x * x,
    "Subtract": operator.sub,
    "Tanh": _tanh,
    "Power": _intrinsic("pow"),
    "Round": _intrinsic("rint"),
    **{name: _intrinsic(name.lower()) for name in ("Ceil", "Cos", "Floor", "Log", "Log2", "Log10", "Sin", "Sqrt")},
    "Equal": _comparison("=="),
    "Greater": _comparison(">"),
    "GreaterEqual": _comparison(">="),
    "NotEqual": _comparison("!="),
    "Less": _comparison("<"),
    "LessEqual": _comparison("<="),
}
"""By primitive name. `round_to` gives each result its type."""
