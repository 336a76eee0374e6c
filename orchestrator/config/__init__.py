"""The run config: its sections, how it is loaded, and the checks of its values."""

from functools import partial

from checkpoint.compat.moved import moved_name

__getattr__ = partial(moved_name, __name__)
