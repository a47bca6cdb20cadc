"""Turn declared options into validated fields."""

from functools import partial
from operator import eq
from typing import Any

from pydantic import BaseModel, Field

from exo_cli.engine.core.options import collect_options


class OptionsModel(BaseModel):
    """Base of pydantic models that inherit options from a mixin of `placement_options` or `sampling_options`."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Turn each inherited option into a pydantic field with its default and bounds, unless `cls` redeclares it."""
        super().__init_subclass__(**kwargs)
        for key, option in collect_options(cls).items():
            if key in vars(cls):
                continue
            is_default = partial(eq, option.default)
            exclude_if = None if option.always_stored else is_default
            field = Field(
                option.default, ge=option.minimum, gt=option.exclusive_minimum, le=option.maximum, exclude_if=exclude_if
            )
            setattr(cls, key, field)
