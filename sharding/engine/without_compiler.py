"""Keeps torch's compiler out of processes that do not use it. Importing it takes 1.3 s of processor time.

torch's optimizers import it at their first call, only to tell it to leave them alone. A module of DeepSpeed compiles a
function while it is imported, which is never called here. On a GPU, its engine registers passes for that compiler. If
another version does so elsewhere, only time is lost.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Callable
from typing import Any
from unittest import mock

import torch

COMPILES = "deepspeed.runtime.zero.muon.original_muon"


def keep_compiler_out() -> None:
    """Call this before DeepSpeed's engine and optimizers are made."""
    for value in vars(torch.optim.Optimizer).values():
        function = getattr(value, "__wrapped__", None)
        if function is not None:  # what torch would store there after asking its compiler
            function.__dict__.setdefault("__dynamo_disable", function)
    with mock.patch.object(torch, "compile", _as_it_is), contextlib.suppress(ImportError):
        importlib.import_module(COMPILES)
    vars(importlib.import_module("deepspeed.runtime.engine"))["is_deepcompile_supported"] = lambda: False


def _as_it_is(function: Callable[..., Any] | None = None, **options: Any) -> Any:
    """Stand in for `torch.compile`, as a function and as a decorator."""
    return function if function is not None else lambda decorated: decorated
