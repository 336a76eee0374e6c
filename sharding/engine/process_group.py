"""The process group of a participant's local devices, and the import of DeepSpeed.

torch's compiler is kept out of processes that do not use it, because importing it takes 1.3 s of processor time.
torch's optimizers import it at their first call, only to tell it to leave them alone. A module of DeepSpeed compiles a
function while it is imported, which is never called here. On a GPU, its engine registers passes for that compiler. If
another version does so elsewhere, only time is lost.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import os
import sys
import warnings
from collections import defaultdict
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist

from sharding.accelerators import accelerator

COMPILES = "deepspeed.runtime.zero.muon.original_muon"
COLLECTIVE_TIMEOUT = timedelta(seconds=300)
"""Timeout of one collective call between local devices."""


def keep_compiler_out_of_optimizers() -> None:
    """Call this before torch's optimizers are made."""
    for value in vars(torch.optim.Optimizer).values():
        function = getattr(value, "__wrapped__", None)
        if function is not None:  # what torch would store there after asking its compiler
            function.__dict__.setdefault("__dynamo_disable", function)


def keep_compiler_out() -> None:
    """Call this before DeepSpeed's engine and optimizers are made."""
    keep_compiler_out_of_optimizers()
    with mock.patch.object(torch, "compile", _as_it_is), contextlib.suppress(ImportError):
        importlib.import_module(COMPILES)
    vars(importlib.import_module("deepspeed.runtime.engine"))["is_deepcompile_supported"] = lambda: False


def _as_it_is(function: Callable[..., Any] | None = None, **options: Any) -> Any:
    """Stand in for `torch.compile`, as a function and as a decorator."""
    return function if function is not None else lambda decorated: decorated


def import_deepspeed(device: str, *, compiles: bool = False) -> Any:
    """Import DeepSpeed for `device` without its messages on standard output.

    compiles: torch.compile will be used.
    """
    if device in ("cpu", "mps"):
        os.environ.setdefault("DS_ACCELERATOR", device)
    if not compiles:  # the decorators of DeepSpeed's optimizers would load torch's compiler, 1.5 s of CPU time
        os.environ.setdefault("TORCHDYNAMO_DISABLE", "1")
    logging.getLogger("DeepSpeed").setLevel(logging.ERROR)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        import deepspeed

        if not compiles:
            keep_compiler_out()
    # DeepSpeed would compile its shared-memory collectives for a minute on the first start; they are not used here.
    # Since 0.20, reading this attribute would also probe all its operators, which takes more than a second.
    vars(deepspeed.ops).setdefault("__compatible_ops__", defaultdict(bool))["deepspeed_shm_comm"] = False
    logging.getLogger("DeepSpeed").setLevel(logging.ERROR)
    return deepspeed


def join_group(rank: int, world_size: int, rendezvous: str, device: str) -> None:
    """Join the process group of the local ranks through the file store at `rendezvous`, once in a process."""
    if dist.is_initialized():
        return
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):  # all ranks are on this machine
        os.environ.setdefault(name, "lo" if sys.platform == "linux" else "lo0")
    local = accelerator(device).select(rank)  # DeepSpeed selects the GPU with the number LOCAL_RANK
    # Without LOCAL_SIZE, ZeRO 3 on a CPU starts a process to count NUMA nodes each time that it reduces gradients.
    sizes = {"WORLD_SIZE": world_size, "LOCAL_SIZE": world_size}
    os.environ.update({key: str(value) for key, value in {"RANK": rank, "LOCAL_RANK": local, **sizes}.items()})
    stores: Any = dist  # torch does not declare its stores as exported
    store = stores.HashStore() if world_size == 1 else stores.FileStore(rendezvous, world_size)
    backend = accelerator(device).collectives if world_size > 1 else "gloo"
    dist.init_process_group(backend, store=store, rank=rank, world_size=world_size, timeout=COLLECTIVE_TIMEOUT)
    if world_size == 1 and (groups := sys.modules.get("deepspeed.utils.groups")) is not None:
        # DeepSpeed would clone the group, and each group of gloo has a thread that wakes every 10 ms.
        vars(groups)["_WORLD_GROUP"] = dist.group.WORLD
