"""Measures a machine against the minimums of an open run, before anything large is downloaded."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from actors.interface.spec import ParticipantSections
from actors.open_run.home_fit import fitting_choice, least_shortages
from actors.shards.memory_fit import FreeMemory
from actors.transport.security.vouchers import Voucher
from checkpoint.storage.free_space import free_bytes
from orchestrator.config.given import from_argument
from orchestrator.config.invitation import RunData
from orchestrator.config.run_config import RunConfig
from orchestrator.open_run.admission.line import PublicLine
from orchestrator.open_run.admission.messages import Terms
from orchestrator.planning.offers import measured_device
from orchestrator.telemetry.format.text import size
from orchestrator.tickets.joining.ticket_config import joining_config
from orchestrator.tickets.ticket import Ticket


@dataclass(frozen=True)
class Machine:
    """What a machine offers, within its own limits."""

    device: str
    tflops: float
    up_mbps: float
    """0 if it is not known."""
    free: FreeMemory
    down_mbps: float = 0.0
    """0 if it is not known."""

    @property
    def sentence(self) -> str:
        """Says it to its owner."""
        memory = size(max(self.free.gpus, default=self.free.machine))
        speed = f"{self.tflops:.3g} TFLOP/s"
        uplink = (
            f"an uplink of {_mbps(self.up_mbps)}"
            if self.up_mbps
            else "an uplink that no admission server had time to measure"
        )
        if self.up_mbps and self.down_mbps:
            uplink += f" with a downlink of {_mbps(self.down_mbps)}"
        return f"This machine has {speed} ({self.device}), {memory} free, and {uplink}."


def contributor_config(line: PublicLine, name: str, terms: Terms, folder: Path, settings: Sequence[str]) -> RunConfig:
    """Return the config that this machine would have in the run. Raises ConfigError for one of its settings."""
    doors = tuple(("door", address) for address in line.doors)
    ticket = Ticket(line.run_id, name, terms.settings, RunData(*terms.data), doors, b"", Voucher(b"", b""))
    return joining_config(replace(ticket, adapts=terms.adapts), folder, settings)


def measure(config: RunConfig, up_mbps: float) -> Machine:
    """Measure this machine's device, which takes a few seconds. Raises ConfigError."""
    local = config.local
    device, peak, free, _ = measured_device("cuda" if local.wants_cards else local.device, local.threads)
    tflops = peak * local.world_size * config.limits.compute_share / 1e12
    return Machine(device, tflops, min(up_mbps, config.limits.up_mbps or up_mbps), free)


def shortfalls(config: RunConfig, terms: Terms, machine: Machine, settings: Sequence[str] = ()) -> Iterator[str]:
    """Yield each minimum that a machine misses, and by how much. `settings` are those that its owner has given."""
    if fitting_settings(config, machine, settings) is None:
        for lack in least_shortages(_sections(config), machine.free, _given(settings)):
            yield (
                f"the smallest stage needs {size(lack.needed)} of {lack.place}, which is "
                f"{size(lack.needed - lack.free)} more than is free"
            )
        if helping := fitting_settings(config, machine):
            yield f"it would fit with {' '.join(helping)}"
    if (lacking := terms.disk_gb * 1e9 - disk_room(config)) > 0:
        yield (
            f"it needs {size(terms.disk_gb * 1e9)} of disk, which is {size(lacking)} more than is free "
            "(XDG_STATE_HOME chooses the disk)"
        )
    if machine.tflops < terms.min_tflops:
        yield (
            f"it needs {terms.min_tflops:.3g} TFLOP/s, which is {terms.min_tflops - machine.tflops:.3g} more than this "
            f"machine's {machine.tflops:.3g}"
        )
    for direction, mbps in (("an uplink", machine.up_mbps), ("a downlink", machine.down_mbps)):
        if 0 < mbps < terms.min_up_mbps:
            yield (
                f"it needs {direction} of {_mbps(terms.min_up_mbps)}, which is {_mbps(terms.min_up_mbps - mbps)} "
                f"more than this machine's {_mbps(mbps)}"
            )


def costs(config: RunConfig, terms: Terms) -> str:
    """Return what taking part costs this machine, and how to limit it; empty if the run does not say."""
    if not terms.gb_per_day:
        return ""
    traffic = f"sends and receives up to about {size(terms.gb_per_day * 1e9)} a day each"
    disk = f", and keeps {size(terms.disk_gb * 1e9)} on its disk" if terms.disk_gb else ""
    writes = f" It writes about {size(terms.disk_gb_per_day * 1e9)} a day to the disk." if terms.disk_gb_per_day else ""
    limit = "--gb-per-day, --hours and --up limit that."
    if config.limits.gb_per_day:
        limit = f"This one stops at {config.limits.gb_per_day:g} GB a day."
    uplink = f" That is with {_mbps(terms.assumed_up_mbps)}. Twice the uplink can mean twice the traffic."
    return f"A machine in this run {traffic}{disk}. {limit}{writes}{uplink if terms.assumed_up_mbps else ''}"


def fitting_settings(config: RunConfig, machine: Machine, settings: Sequence[str] = ()) -> list[str] | None:
    """Return what a machine adds to its owner's settings so that it fits; None if nothing would be enough."""
    choice = fitting_choice(_sections(config), machine.free, _given(settings))
    return None if choice is None else [f"local.{name}={str(value).lower()}" for name, value in choice.items()]


def _sections(config: RunConfig) -> ParticipantSections:
    return ParticipantSections(**ParticipantSections.taken_from(config))


def _given(settings: Sequence[str]) -> set[str]:
    return {key.removeprefix("local.") for setting in settings for key in from_argument(setting)}


def disk_room(config: RunConfig) -> float:
    """Return the bytes that the run could have on this machine's disk, with those that it has already."""
    folder = config.site.folder
    with contextlib.suppress(OSError):
        own = sum(path.stat().st_size for path in folder.rglob("*.state"))
        return own + free_bytes(next(path for path in (folder, *folder.parents) if path.exists()))
    return math.inf


def _mbps(rate: float) -> str:
    return f"{rate:,.0f} Mbit/s" if rate >= 100 else f"{rate:.1f} Mbit/s"
