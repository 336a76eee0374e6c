"""Tries an all-reduce between the GPUs of this machine, and measures their bus, for `device_proof.py`.

Behind an IOMMU or with PCIe's access control services (ACS), direct transfers between GPUs can hang, crawl or arrive
damaged, although each GPU works alone. NCCL can go through the main memory instead. Each GPU gets a process of its
own, as in a run, so a transfer that hangs can be ended.
"""

from __future__ import annotations

import multiprocessing
import os
import shutil
import signal
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection, wait
from typing import cast

from actors.interface.errors import reason
from orchestrator.run.doctor.trial_result import TrialResult, without_personal_details
from sharding.devices import NO_DIRECT_TRANSFERS
from sharding.measurement.card_lists import card_id, only_card
from sharding.parallel.rendezvous_folder import make_rendezvous_folder

NAME = "bus"
MESSAGE_BYTES = 128 << 20
"""The size of one all-reduce. It is large enough for the latency not to count."""
REPEATS = 5
START_S = 120.0
"""The time that the processes have to import torch and to fill their GPUs."""
DEADLINE_S = 45.0
"""The time that they then have to connect and to finish all transfers."""
EXIT_S = 10.0
SLOW_GBPS = 8.0
"""One lane of PCIe 3 carries this much. With less, the way through the main memory is tried, too."""


@dataclass(frozen=True)
class Bus:
    """What a trial of the bus has found."""

    cards: int
    gbps: float = 0.0
    """The bus bandwidth in Gbit/s, for each direction; 0 if there is none to be measured."""
    problem: str = ""
    is_broken: bool = False
    """Whether transfers hang, fail or arrive damaged. Other problems, such as a full GPU, may pass."""
    needs_host: bool = False
    """Whether only direct transfers have the problem. `gbps` is then that of the way through the main memory."""

    def as_result(self) -> TrialResult:
        """Return the line of `tessera doctor --device`."""
        result = TrialResult(NAME, measured={"cards": self.cards}, error=self.problem)
        if self.gbps:
            result.measured["bus_gbps"] = self.gbps
        if self.needs_host:
            result.error += f". It works with {NO_DIRECT_TRANSFERS}=1: set that variable, or turn off the IOMMU and ACS"
        return result


class _TrialError(Exception):
    """A rank has failed or has not started."""


class _BrokenBusError(_TrialError):
    """The ranks run, but their transfers do not."""


def bus_gbps(nbytes: int, seconds: float, ranks: int) -> float:
    """Return the bus bandwidth as nccl-tests define it: in an all-reduce, a rank sends 2 (n - 1) / n of the data."""
    return 8 * nbytes / seconds * 2 * (ranks - 1) / ranks / 1e9


def try_bus(cards: int) -> Bus:
    """Measure the bus between the first `cards` GPUs. If it fails or crawls, try again without direct transfers."""
    direct = measure_bus(cards, {})
    is_suspect = direct.is_broken or 0 < direct.gbps < SLOW_GBPS
    if not is_suspect or os.environ.get(NO_DIRECT_TRANSFERS) == "1":
        return direct
    through_host = measure_bus(cards, {NO_DIRECT_TRANSFERS: "1"})
    if through_host.gbps > 2 * direct.gbps:
        problem = direct.problem or f"an all-reduce between the GPUs crawls at {direct.gbps:g} Gbit/s"
        return replace(direct, gbps=through_host.gbps, problem=problem, needs_host=True)
    if direct.is_broken and through_host.is_broken:
        return replace(direct, problem=f"{direct.problem}, also with {NO_DIRECT_TRANSFERS}=1")
    return direct


def measure_bus(cards: int, variables: dict[str, str], device: str = "cuda") -> Bus:
    """Time all-reduces between new processes, which get these further variables."""
    context = multiprocessing.get_context("spawn")
    with ExitStack() as stack:
        try:
            folder = make_rendezvous_folder()
            stack.callback(shutil.rmtree, folder, ignore_errors=True)
            pipes = []
            for rank in range(cards):
                pipe, writer = context.Pipe(duplex=False)
                pipes.append(stack.enter_context(pipe))
                environment = variables | only_card(card_id(rank))
                arguments = (rank, cards, str(folder / "rendezvous"), device, MESSAGE_BYTES, environment, writer)
                process = context.Process(target=_rank, args=arguments, daemon=True)
                with writer:
                    process.start()
                stack.callback(process.join, EXIT_S)
                stack.callback(process.kill)
            _reports(pipes, START_S, _TrialError(f"the GPUs' processes have not started within {START_S:.0f} s"))
            late = _BrokenBusError(f"an all-reduce between the GPUs has not ended within {DEADLINE_S:.0f} s")
            seconds = max(_reports(pipes, DEADLINE_S, late))
        except (_TrialError, OSError) as error:
            problem = without_personal_details(str(error))
            return Bus(cards, problem=problem, is_broken=isinstance(error, _BrokenBusError))
    return Bus(cards, float(f"{bus_gbps(MESSAGE_BYTES, seconds, cards):.3g}"))


def _reports(pipes: Sequence[Connection], timeout_s: float, late: _TrialError) -> list[float]:
    """Return the next number from each rank. Raises the first error that a rank sends, or `late` on a timeout."""
    deadline = time.monotonic() + timeout_s
    waiting = list(pipes)
    numbers = []
    while waiting:
        ready = wait(waiting, max(0.0, deadline - time.monotonic()))
        if not ready:
            raise late
        pipe = cast(Connection, ready[0])
        waiting.remove(pipe)
        try:
            report = pipe.recv()
        except EOFError:
            raise _TrialError(f"the process of GPU {pipes.index(pipe)} has crashed") from None
        if isinstance(report, _TrialError):
            raise report
        numbers.append(report)
    return numbers


def _rank(
    rank: int, ranks: int, rendezvous: str, device: str, nbytes: int, variables: dict[str, str], output: Connection
) -> None:
    """Report 0 when the GPU is ready, and then the seconds of one all-reduce."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the command ends this process
    os.dup2(2, 1)  # libraries must not print into the command's JSON
    os.environ.update(variables)
    is_ready = False
    try:
        import torch
        import torch.distributed as dist

        from sharding.accelerators import accelerator
        from sharding.engine.process_group import join_group

        torch.set_num_threads(1)
        join_group(rank, ranks, rendezvous, device)
        values = torch.full((nbytes // 4,), rank + 1.0).to(device)
        is_ready = True
        output.send(0.0)
        dist.all_reduce(values)  # NCCL connects in its first call
        if not (values.cpu() == ranks * (ranks + 1) / 2).all():
            raise _BrokenBusError("an all-reduce between the GPUs gives wrong sums")
        # Only an all-to-all connects every pair of ranks, which takes most of the shared memory that a run needs.
        received = torch.empty_like(values[:ranks])
        counts = [1] * ranks  # with these, torch calls NCCL as it does in a run
        dist.all_to_all_single(received, torch.full((ranks,), rank + 1.0).to(device), counts, counts)
        if received.tolist() != list(range(1, ranks + 1)):
            raise _BrokenBusError("an all-to-all between the GPUs delivers wrong values")
        dist.all_reduce(values[:1])  # all ranks have finished these comparisons
        accelerator(device).synchronize()
        began = time.perf_counter()
        for _ in range(REPEATS):
            dist.all_reduce(values)
        accelerator(device).synchronize()
        output.send((time.perf_counter() - began) / REPEATS)
    except _BrokenBusError as error:
        output.send(error)
    except Exception as error:  # an untried machine may raise anything, and that is what the report is for
        text = reason(error)
        is_in_transfer = is_ready and "out of memory" not in str(error)
        output.send(_BrokenBusError(text) if is_in_transfer else _TrialError(text))
    time.sleep(DEADLINE_S)  # the other ranks may still need this one
