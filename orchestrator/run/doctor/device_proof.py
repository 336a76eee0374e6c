"""`tessera doctor --device`, and its short form before a machine takes part: does a device compute what a CPU does?

A *trial* is a small computation from `device_trials.py`, which one child process runs on the device and another on the
CPU. So a GPU driver that crashes or hangs is reported, and the command keeps neither torch nor any of the GPU's memory.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import platform
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from itertools import chain
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path

from rich.console import Console

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.config.job_files import uploaded_path
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.installation.versions import version_line
from orchestrator.run.doctor import bus_trial
from orchestrator.run.doctor.machine import has_nvidia_gpu, may_have_cards
from orchestrator.run.doctor.trial_result import TrialResult
from sharding.devices import NO_DIRECT_TRANSFERS, is_wsl
from sharding.local_config import LocalConfig
from sharding.measurement.amd import amd_cards
from sharding.measurement.card_lists import card_id, card_variable, only_card
from sharding.measurement.nvidia import find_driver

SHORT = ("two stages", "check of work", "serving")
FULL = (*SHORT, "LoRA on 4 bits", "local steps", "Muon and compression", "open run", "open run's plan", "speed")
TIMEOUT_S = 300.0
REPORT = Path("tessera-device.json")


class DeviceError(ConfigError):
    """A GPU of this machine, or the bus between them, does not work. Another node of a cluster may."""


def show_proof(local: LocalConfig, *, as_json: bool, console: Console) -> int:
    """Run all trials on the first device and on the bus, and write the report. Return 1 if one has not passed.

    Raises OSError.
    """
    results = []
    if not as_json:
        console.print("Comparing this machine's device with its CPU. This takes a few minutes.")
    for result in chain(results_of(local, FULL), _bus_results(local)):
        results.append(result)
        if not as_json:
            console.print(f"{result.verdict:8} {result.name:21} {result}")
            if "bus_gbps" in result.measured:
                console.print("For this machine in the participants file of `tessera plan`:")
                console.print(f"  gpus: {result.measured['cards']}")
                console.print(f"  bus_gbps: {result.measured['bus_gbps']:g}")
    driver = find_driver()
    passed = not any(result.wrong or result.error for result in results)
    report = {
        "passed": passed,
        "versions": version_line(),
        "system": f"{'WSL' if is_wsl() else platform.system()} {platform.machine()} {platform.mac_ver()[0]}".strip(),
        "nvidia_driver": driver.version if driver else None,
        "trials": [_reported(result) for result in results],
    }
    text = json.dumps(report, indent=1) + "\n"
    if as_json:
        sys.stdout.write(text)
    if uploaded_path(REPORT):
        if not as_json:
            console.print("Ray deletes the files of a job, so none is written. --json prints the results.")
        return int(not passed)
    with atomic_write(REPORT.absolute()) as file:
        file.write(text.encode())
    if not as_json:
        last = f"The results are in {REPORT}, without personal details. Please attach it to an issue of the project."
        console.print(last)
    return int(not passed)


def _bus_results(local: LocalConfig) -> Iterator[TrialResult]:
    """Try the bus between the GPUs of one participant, or between all of them. A single GPU has no such trial."""
    cards = _card_count() if local.wants_cards else 0
    if cards < 2:
        return
    driver = find_driver()
    if local.world_size > 1:
        yield bus_trial.try_bus(min(cards, local.world_size)).as_result()
    elif driver is not None and driver.slices:
        yield TrialResult(bus_trial.NAME, skipped="MIG slices have no direct transfers; give each participant one")
    else:
        yield bus_trial.try_bus(cards).as_result()


def _card_count() -> int:
    if amd := amd_cards():
        return len(amd)
    driver = find_driver()
    return 0 if driver is None else len(driver.visible_cards())


def _reported(result: TrialResult) -> dict[str, object]:
    return {"verdict": result.verdict} | {name: value for name, value in asdict(result).items() if name != "unusable"}


def check_own_devices(config: RunConfig, console: Console) -> None:
    """Run the short form on each GPU that will compute, and try their bus. Raises DeviceError if one is unusable.

    Any other error is only a warning: it may pass, as when a game fills the GPU, and in a run it harms nobody else.
    """
    local = config.local
    if local.device != "mps" and not (local.wants_cards and may_have_cards()):
        return
    cards = local.world_size
    console.print(f"Comparing this machine's {'GPU' if cards == 1 else f'{cards} GPUs'} with its CPU ...")
    names = (*SHORT, "LoRA on 4 bits") if config.model.frozen == "nf4" else SHORT
    for results in results_of_each(local, names, cards):
        if unusable := next((result.unusable for result in results if result.unusable), ""):
            raise DeviceError(f"This machine does not take part, because {unusable}.")
        if wrong := next((result for result in results if result.wrong), None):
            raise DeviceError(
                f"This machine's GPU computes wrongly ({wrong.name}, {wrong}), so it does not take part: run "
                "`tessera doctor --device` for a report, or add local.device=cpu."
            )
        if failed := next((result for result in results if result.error), None):
            text = f"Warning (devices): the GPU could not be checked: {failed.error}."
            console.print(text)
    if local.world_size > 1 and _card_count() >= local.world_size:
        _check_own_bus(local.world_size, console)


def _check_own_bus(cards: int, console: Console) -> None:
    """Try an all-reduce between this machine's GPUs.

    If only direct transfers fail, turn them off for the processes that this command starts.
    """
    bus = bus_trial.try_bus(cards)
    if bus.needs_host:
        os.environ[NO_DIRECT_TRANSFERS] = "1"
        text = (
            f"{bus.problem}, probably because of an IOMMU or ACS. It works with {NO_DIRECT_TRANSFERS}=1, which this "
            "command has therefore set"
        )
    elif bus.is_broken:
        raise DeviceError(
            f"This machine does not take part, because {bus.problem}. Use one GPU, with local.data_parallel=1 and "
            "local.tensor_parallel=1, and without expert or context parallelism."
        )
    elif bus.problem:
        text = f"the bus between the GPUs could not be checked: {bus.problem}"
    else:
        return
    console.print(f"Warning (devices): {text}.")


def results_of(local: LocalConfig, names: Sequence[str]) -> Iterator[TrialResult]:
    """Yield the results of these trials on the first device. After a crash or at the deadline, a failed one is last."""
    with _running_trials(local, names, 0) as results:
        yield from results


def results_of_each(local: LocalConfig, names: Sequence[str], cards: int) -> list[list[TrialResult]]:
    """Return the trials' results for each of the first `cards` GPUs. They run side by side, to save time."""
    with ExitStack() as stack:
        running = [stack.enter_context(_running_trials(local, names, card)) for card in range(cards)]
        return [list(results) for results in running]


@contextmanager
def _running_trials(local: LocalConfig, names: Sequence[str], card: int) -> Iterator[Iterator[TrialResult]]:
    """Start the two processes of one GPU's trials, yield an iterator of their results, and kill both at the end."""
    context = multiprocessing.get_context("spawn")
    deadline = time.monotonic() + TIMEOUT_S
    # A GPU that torch cannot use must fail, and not pass as a CPU.
    device = "cuda" if local.device == "auto" and has_nvidia_gpu() else local.device
    tested = LocalConfig(device=device, threads=local.threads, offload="none" if local.offload == "none" else "cpu")
    with ExitStack() as stack:
        results, writer = map(stack.enter_context, context.Pipe(duplex=False))
        # The two processes talk through a pipe of their own. Only the tested one reports to this process.
        sides = zip((LocalConfig(device="cpu"), tested), context.Pipe(), (None, writer), strict=True)
        for settings, partner, output in sides:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tessera-device-")))
            process = context.Process(target=_replica, args=(settings, card, names, folder, partner, output))
            with partner:
                process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        writer.close()
        yield _received(results, names, process, deadline)


def _received(
    results: Connection, names: Sequence[str], process: BaseProcess, deadline: float
) -> Iterator[TrialResult]:
    for name in names:
        if not results.poll(max(0.0, deadline - time.monotonic())):
            yield TrialResult(name, error=f"there is no result after {TIMEOUT_S:.0f} s")
            return
        try:
            yield results.recv()
        except EOFError:
            process.join(10)
            yield TrialResult(name, error=f"its process has ended with code {process.exitcode}")
            return


def _replica(
    local: LocalConfig, card: int, names: Sequence[str], folder: Path, partner: Connection, output: Connection | None
) -> None:
    """Be one side of the trials, in a new process. The side without an `output` is the reference."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the command ends this process
    os.dup2(2, 1)  # libraries must not print into the command's JSON
    os.environ["HF_ASSETS_CACHE"] = str(folder / "cache")
    if card and os.environ.get(card_variable()) != "":
        os.environ.update(only_card(card_id(card)))
    from orchestrator.run.doctor.device_trials import Replica, run_trials

    for result in run_trials(Replica(local, partner, output is None, folder), names):
        if output is not None:
            output.send(result)
