"""The process group of a participant's local devices, and the import of DeepSpeed.

A shard calls `import_deepspeed`, `join_group` and `check_bus` when it starts, and `connect_groups` once its weights
have their memory.

torch's compiler is kept out of processes that do not use it, because importing it takes 1.3 s of CPU time.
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
import threading
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from datetime import timedelta
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist

from sharding.accelerators import accelerator
from sharding.devices import NO_DIRECT_TRANSFERS, BusError
from sharding.engine.rank_variables import set_rank_variables

COMPILES = "deepspeed.runtime.zero.muon.original_muon"
"""The module of DeepSpeed that calls `torch.compile` while it is imported."""
COLLECTIVE_TIMEOUT = timedelta(seconds=300)
"""Timeout of one collective call between local devices."""
FIRST_COLLECTIVE_S = 120.0
"""The time for the first call between GPUs, in which NCCL also loads its kernels and connects."""
DEEPSPEED_ACCELERATORS = {"cpu": "CPU_Accelerator", "cuda": "CUDA_Accelerator", "mps": "MPS_Accelerator"}


def keep_compiler_out_of_optimizers() -> None:
    """Stop torch's optimizers from importing the compiler. Call this before they are made."""
    for value in vars(torch.optim.Optimizer).values():
        function = getattr(value, "__wrapped__", None)
        if function is not None:  # what torch would store there after asking its compiler
            function.__dict__.setdefault("__dynamo_disable", function)


def keep_compiler_off() -> None:
    """Disable torch's compiler. Call this before an uncompiled stage and its optimizers are made."""
    os.environ.setdefault("TORCHDYNAMO_DISABLE", "1")  # decorators in DeepSpeed or a user's part would load it
    keep_compiler_out_of_optimizers()


def keep_compiler_out() -> None:
    """Stop DeepSpeed from importing torch's compiler. Call this before its engine and optimizers are made."""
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
        os.environ["DS_ACCELERATOR"] = device
    if not compiles:
        keep_compiler_off()
    logging.getLogger("DeepSpeed").setLevel(logging.ERROR)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        import deepspeed

        if not compiles:
            keep_compiler_out()
        _set_accelerator(device)
    # DeepSpeed would compile its shared-memory collectives for a minute on the first start; they are not used here.
    # Since 0.20, reading this attribute would also probe all its operators, which takes more than a second.
    vars(deepspeed.ops).setdefault("__compatible_ops__", defaultdict(bool))["deepspeed_shm_comm"] = False
    logging.getLogger("DeepSpeed").setLevel(logging.ERROR)
    return deepspeed


def _set_accelerator(device: str) -> None:
    """Point DeepSpeed at `device`. It chooses a kind of device once in a process, and moves every model there."""
    choice = importlib.import_module("deepspeed.accelerator")
    if device in DEEPSPEED_ACCELERATORS and choice.get_accelerator().device_name() != device:
        module = importlib.import_module(f"deepspeed.accelerator.{device}_accelerator")
        choice.set_accelerator(getattr(module, DEEPSPEED_ACCELERATORS[device])())


def join_group(rank: int, world_size: int, rendezvous: str, device: str, *, spans_nodes: bool = False) -> None:
    """Join the process group of the local ranks through the file store at `rendezvous`, once in a process."""
    if dist.is_initialized():
        return
    set_rank_variables(rank, accelerator(device).select(rank), world_size, spans_nodes=spans_nodes)
    stores: Any = dist  # torch does not declare its stores as exported
    store = stores.HashStore() if world_size == 1 else stores.FileStore(rendezvous, world_size)
    backend = accelerator(device).collectives if world_size > 1 else "gloo"
    dist.init_process_group(backend, store=store, rank=rank, world_size=world_size, timeout=COLLECTIVE_TIMEOUT)
    if backend == "nccl":  # it connects only in its first call, whose deadline must not include a slow rank's start
        store.set(f"joined/{rank}", "")
        store.wait([f"joined/{other}" for other in range(world_size)], COLLECTIVE_TIMEOUT)
    if (world_size == 1 or backend == "nccl") and (groups := sys.modules.get("deepspeed.utils.groups")) is not None:
        # DeepSpeed would clone the group. Each one of gloo has a thread that wakes every 10 ms, and each one of NCCL
        # takes 600 MiB of every GPU.
        vars(groups)["_WORLD_GROUP"] = dist.group.WORLD


def connect_groups(
    groups: Iterable[dist.ProcessGroup | None], exchanging: Iterable[dist.ProcessGroup | None], device: str
) -> None:
    """Let NCCL take its memory now, so that what a GPU then reports as free stays free. A collective call.

    NCCL connects a group in its first call, and each pair of ranks in their first all-to-all, outside torch's cache.
    The size of that call does not matter: the first message to a peer connects all of that peer's channels.

    groups: the groups that the shard will use, in the same order on all ranks. None stands for that of all ranks.
    exchanging: those of them in which each rank sends to each, besides that of all ranks.
    """
    if not dist.is_initialized() or dist.get_backend() != "nccl":
        return
    values = torch.zeros(dist.get_world_size(), device=device)
    for group in groups:
        dist.all_reduce(values, group=group)
    for group in dict.fromkeys((None, *exchanging)):
        own = values[: dist.get_world_size(group)]
        dist.all_to_all_single(torch.empty_like(own), own, group=group)
    accelerator(device).synchronize()


def check_bus(device: str) -> None:
    """Test the link between the local GPUs with one all-reduce. A collective call. Raises BusError if it fails.

    It may hang or give a wrong sum. NCCL's own timeout would end the process without a reason. The call runs in a
    thread, since it cannot be cancelled.
    """
    index = accelerator(device).selected()
    ranks = dist.get_world_size()
    total: Future[float] = Future()

    def add_up() -> None:
        try:
            accelerator(device).select(index)
            value = torch.tensor([dist.get_rank() + 1.0]).to(device)
            dist.all_reduce(value)
            total.set_result(value.item())
        except Exception as error:  # the caller raises it
            total.set_exception(error)

    threading.Thread(target=add_up, name="first-collective", daemon=True).start()
    if not wait([total], FIRST_COLLECTIVE_S).done:
        problem = f"has not ended within {FIRST_COLLECTIVE_S:.0f} s"
    elif total.result() != ranks * (ranks + 1) / 2:
        problem = "gives a wrong sum"
    else:
        return
    if os.environ.get(NO_DIRECT_TRANSFERS) == "1":
        remedy = f"{NO_DIRECT_TRANSFERS}=1 has not helped; NCCL_DEBUG=INFO shows more"
    else:
        remedy = f"An IOMMU or PCIe's ACS may block direct transfers between them: set {NO_DIRECT_TRANSFERS}=1"
    raise BusError(f"an all-reduce between its GPUs {problem}. {remedy}. `tessera doctor --device` tries the bus.")
