"""A mypy plugin that rejects `TypedDict.get` with an unknown key, which mypy accepts and types as `object`."""

from mypy.plugin import Plugin
from mypy.plugins.common import try_getting_str_literals
from mypy.plugins.default import typed_dict_get_callback
from mypy.types import TypedDictType


def check_key(context):
    if isinstance(context.type, TypedDictType) and context.args and context.args[0]:
        for key in try_getting_str_literals(context.args[0][0], context.arg_types[0][0]) or ():
            if key not in context.type.items:
                context.api.msg.typeddict_key_not_found(context.type, key, context.context)
    return typed_dict_get_callback(context)


class StrictGetPlugin(Plugin):
    """Checks the key before mypy's own hook infers the result."""

    def get_method_hook(self, fullname):
        return check_key if fullname == "typing.Mapping.get" else None


def plugin(_version):
    return StrictGetPlugin
