"""What moves a tensor between two ranks: Gloo on CPUs, NCCL between GPUs, and a plain copy within one GPU.

A *carrier* wraps one of these backends for one direction between two ranks. `RankLinks` chooses it when a channel
(`channel.py`) forms. A carrier has no deadline. Its channel has one, and calls `abort` from another thread, which ends
any other call.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from queue import SimpleQueue
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.accelerators import accelerator

SENDER = 0
RECEIVER = 1
"""The two ranks of a carrier's process group."""
NEVER = timedelta(days=1)
MAX_CTAS = 8
"""The thread blocks of one NCCL transfer. Each takes a multiprocessor from the passes, and buffers for each pair."""
PROCESS_SETTINGS = {
    # Otherwise an error of one link makes any group's monitor end this process, minutes later.
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100",
    # A call that connects cannot be aborted, and would wait for half an hour.
    "TORCH_NCCL_NONBLOCKING_TIMEOUT": "60",
}
"""Environment variables that have to be set before the process makes its first group."""
LINK_SETTINGS = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0"}
"""Keeps torch from ending this process when a peer dies. Earlier groups, of its own ranks, keep their behaviour."""


class Carrier(Protocol):
    """One direction between two ranks. Both calls return when the device is done with the tensor."""

    def send(self, values: Tensor) -> None:
        """Send a contiguous tensor."""

    def receive(self, values: Tensor) -> None:
        """Fill a contiguous tensor. After an abort at either end it has undefined values, even without an error."""

    def refuse_calls(self) -> None:
        """Block until `abort` is safe, and refuse later calls. That may take until a running call's own timeout."""
        return

    def abort(self) -> None:
        """End the call under way, and return when nothing writes to its tensor any more. Call it once."""


class GlooCarrier(Carrier):
    """Carries tensors between CPUs. The constructor blocks until the peer has made its own carrier.

    `interface` is the result of `gloo_interface`.

    Gloo does not wake a wait whose message has begun to arrive, even if the connection closes. So another thread waits,
    and is left behind by an abort.
    """

    def __init__(self, store: Any, rank: int, interface: Any) -> None:
        gloo: Any = dist.ProcessGroupGloo
        options = gloo._Options()
        options._devices = [interface]
        options._threads = 1
        options._timeout = store.timeout
        self._group = gloo(store, rank, 2, options)
        self._peer = 1 - rank
        self._begun: SimpleQueue[Any] = SimpleQueue()
        self._ended: SimpleQueue[Exception | None] = SimpleQueue()
        threading.Thread(target=self._wait_for_each, name="link-wait", daemon=True).start()

    def send(self, values: Tensor) -> None:
        """Send a contiguous tensor."""
        self._wait(self._group.send([values], self._peer, 0))

    def receive(self, values: Tensor) -> None:
        """Fill a contiguous tensor."""
        self._wait(self._group.recv([values], self._peer, 0))

    def _wait(self, work: Any) -> None:
        self._begun.put(work)
        if (error := self._ended.get()) is not None:
            raise error

    def _wait_for_each(self) -> None:
        while (work := self._begun.get()) is not None:
            try:
                work.wait()
            except RuntimeError as error:
                self._ended.put(error)
            else:
                self._ended.put(None)
            del work  # it keeps the tensor alive

    def abort(self) -> None:
        """Close the connection by letting a receive time out, because Gloo's own `abort` does nothing."""
        with suppress(RuntimeError):
            self._group.recv([torch.empty(1, device="cpu")], self._peer, 1).wait(timedelta(milliseconds=1))
        self._ended.put(ConnectionAbortedError("the transfer was aborted"))
        self._begun.put(None)


def gloo_interface(host: str, names: str) -> Any:
    """Return where Gloo listens: on the first of the interfaces that the user has named, or else on `host`."""
    gloo: Any = dist.ProcessGroupGloo
    return gloo.create_device(interface=names.split(",")[0]) if names else gloo.create_device(hostname=host)


class NcclCarrier(Carrier):
    """Carries tensors between two GPUs.

    Torch 2.16 connects in the constructor, within the store's timeout. Torch 2.11 does so in the first transfer.
    """

    def __init__(self, store: Any, rank: int) -> None:
        os.environ.update(PROCESS_SETTINGS | LINK_SETTINGS)
        nccl: Any = dist.ProcessGroupNCCL
        options = nccl.Options(is_high_priority_stream=True)
        options.config.blocking = 0  # or no timeout would end a call that connects
        options.config.max_ctas = MAX_CTAS
        if nccl.__name__ == "ProcessGroupNCCL2":
            options._timeout = store.timeout
            self._group = nccl(store, rank, 2, options, torch.device("cuda", accelerator("cuda").selected()))
            self._group.set_timeout(NEVER)
        else:
            options._timeout = NEVER
            self._group = nccl(store, rank, 2, options)
        self._beginning = threading.Lock()
        self._is_refusing = False

    def send(self, values: Tensor) -> None:
        """Send a contiguous tensor."""
        self._carry(self._group.send, values, RECEIVER)

    def receive(self, values: Tensor) -> None:
        """Fill a contiguous tensor."""
        self._carry(self._group.recv, values, SENDER)

    def _carry(self, begin: Callable[..., Any], values: Tensor, peer: int) -> None:
        with self._beginning:
            if self._is_refusing:
                raise ConnectionAbortedError("the transfer was aborted")
            work = begin([values], peer, 0)
        work.wait()
        accelerator(values.device).wait_for_stream()

    def refuse_calls(self) -> None:
        """Wait until no call is just beginning, and refuse later ones.

        NCCL connects while its first call begins. An abort meanwhile would hang, or free what that call uses.
        """
        with self._beginning:
            self._is_refusing = True

    def abort(self) -> None:
        """End the kernels, and free the communicator."""
        self._group.abort()


class SharedGpuCarrier(Carrier):
    """Carries tensors between two ranks on one GPU, which NCCL refuses. The receiver maps and copies their memory.

    Args:
        write: sends plain values to the peer.
        read: returns the peer's next ones. It raises when the channel is closed, which is all that an abort needs.
    """

    def __init__(self, write: Callable[..., None], read: Callable[[], list[Any]]) -> None:
        self._write = write
        self._read = read

    def send(self, values: Tensor) -> None:
        """Send the peer a reference to the tensor's memory, and wait until the peer has copied it."""
        self._write(*accelerator(values.device).share(values))
        self._read()

    def receive(self, values: Tensor) -> None:
        """Copy the memory that the peer names."""
        gpu = accelerator(values.device)
        shared = gpu.open_shared(self._read(), values)
        values.copy_(shared)
        gpu.wait_for_stream()
        self._write()

    def abort(self) -> None:
        """Do nothing, since a copy ends by itself."""
