"""Compiles a loop with Numba, whatever is wrong with its cache. Importing Numba takes a second, and 150 MB."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, TypeVar, cast

import numba

Kernel = TypeVar("Kernel", bound=Callable[..., Any])


def compiled(signature: str, **further: Any) -> Callable[[Kernel], Kernel]:
    """Return a decorator that compiles at once. Unless `further` options allow more, each operation rounds once."""

    def compile_(kernel: Kernel) -> Kernel:
        options: dict[str, Any] = {"nogil": True, "error_model": "numpy", **further}
        # Numba raises whatever unpickling a cut file does, and other errors where no cache can be written.
        with contextlib.suppress(Exception):
            return cast(Kernel, numba.njit(signature, cache=True, **options)(kernel))
        with contextlib.suppress(Exception):
            numba.njit(cache=True, **options)(kernel).recompile()  # this empties its cache, so the next start has one
            return cast(Kernel, numba.njit(signature, cache=True, **options)(kernel))
        return cast(Kernel, numba.njit(signature, **options)(kernel))

    return compile_
