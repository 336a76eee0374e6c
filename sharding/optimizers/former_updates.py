"""Keeps the earlier form of `UpdateRule.update` working, which has no `spare` and leaves the gradient unchanged."""

from __future__ import annotations

import functools
import inspect
import warnings
from collections.abc import Callable
from typing import Any

Update = Callable[..., None]


def also_without_spare(arguments: str) -> Callable[[Update], Update]:
    """Let an `update` method also take these arguments of its earlier form, which are one fewer."""
    names = arguments.split()
    former = inspect.Signature([inspect.Parameter(name, inspect.Parameter.POSITIONAL_OR_KEYWORD) for name in names])

    def decorate(update: Update) -> Update:
        def either_form(self: object, *values: Any, **named: Any) -> None:
            if len(values) + len(named) != len(names):
                return update(self, *values, **named)
            warnings.warn(f"{update.__qualname__} now takes `spare` after the gradient.", FutureWarning, stacklevel=2)
            parameter, gradient, *others = former.bind(*values, **named).args
            return update(self, parameter, gradient * 1.0, gradient * 1.0, *others)  # it writes to both copies

        return either_form

    return decorate


@functools.cache
def lacks_spare(update: Update, others: int) -> bool:
    """Whether the method of a user's own rule has the earlier form. `others` counts its states and factors."""
    try:
        inspect.signature(update).bind("self", "parameter", "gradient", "spare", *range(others))
    except TypeError:
        return True
    return False
