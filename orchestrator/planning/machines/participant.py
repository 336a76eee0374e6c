"""A participant as the planner knows it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from orchestrator.planning.machines.box import Box
from orchestrator.planning.steps.connections import HomeConnection

USUAL_STAY_S = 4 * 3600.0
"""Half of the contributors are assumed to leave within this time."""
USUAL_TIME_SHARE = 0.7
"""The share of its time for which each lab is assumed to have its cards, if no site states one."""
USUAL_FREE_CORES = 4
"""The cores that a participant is assumed to have for its links and its averages, if nothing is known of it."""
CORES_A_CARD = 4
"""The cores that a lab's Slurm job asks for with each GPU."""
CLUSTER_LINK = HomeConnection.of_mbps(1000, 1000, 2)
"""No link inside a cluster is slower than this one, or has a longer delay."""


@dataclass(frozen=True)
class Lab:
    """The site whose machines found an open run."""

    internet: HomeConnection
    """The connection to everybody else, which all its machines share."""
    network: HomeConnection
    """The connection of each of its machines to the others."""


@dataclass(frozen=True)
class Site:
    """A lab whose machines train with those of other labs. They share its line, and one share of the model."""

    name: str
    internet: HomeConnection
    """The line to the other sites."""
    network: HomeConnection
    """The connection of each of its machines to the others."""
    time_share: float = 1.0
    """The share of the time for which its scheduler gives it the cards."""
    is_relayed: bool = False
    """Whether its links to other sites pass a `tessera relay`, which all such links share."""


@dataclass(frozen=True)
class Card:
    """The rates that a participant's GPUs are assumed to reach together, from their data sheet."""

    flops: float
    """FLOP/s in large matrix products of the compute type."""
    fp32_flops: float
    bytes_per_s: float
    """What its other kernels read and write in its memory."""


@dataclass(frozen=True)
class PlannedParticipant:
    """One participant of a run."""

    name: str
    flops: float
    """FLOP/s that its devices reach in training."""
    memory: float = math.inf
    """Bytes for its stage."""
    connection: HomeConnection = field(default_factory=HomeConnection)
    on_gpu: bool = False
    """Whether `memory` is that of GPUs."""
    has_bf16: bool = True
    """Whether these have tensor cores for it. Otherwise `local.dtype=auto` means fp32."""
    machine_memory: float = math.inf
    """Bytes of the machine's own memory beside GPUs."""
    disk: float = math.inf
    """Bytes for the pretrained weights."""
    downloads: bool = True
    """Whether it has yet to download them."""
    has_4_bits: bool = True
    """Whether it can compute with `model.frozen=nf4`."""
    memory_bytes_per_s: float = 0.0
    """How fast its devices read their memory; 0 if that is not known."""
    lab: Lab | None = None
    """The lab to which it belongs. Its `connection` is then an equal share of the lab's."""
    stay_s: float = USUAL_STAY_S
    """The median time for which it stays in an open run as a contributor."""
    card: Card | None = None
    """If it is known, passes are priced by it and not by `flops`, wherever their kernels have been counted."""
    box: Box | None = None
    """Its cards, if the plan chooses how they share a stage. Otherwise its devices count as one."""
    site: Site | None = None
    """Its `connection` is then the whole line of the site."""
    free_cores: float = USUAL_FREE_CORES
    """The cores for its links and its averages; see `cores_beside`."""

    @property
    def is_lab(self) -> bool:
        """Whether it belongs to a site, or has several cards and so counts as one by itself."""
        return self.site is not None or (self.box is not None and self.box.cards > 1)

    @property
    def hardware(self) -> tuple[object, ...]:
        """All that the time and the memory of its passes depend on."""
        return self.flops, self.memory, self.machine_memory, self.has_bf16, self.card, self.box

    def part(self, share: float) -> PlannedParticipant:
        """Return a participant with this share of its devices and its memory. Its `box` is left as it is."""
        card = self.card
        return replace(
            self,
            flops=share * self.flops,
            memory=share * self.memory,
            machine_memory=share * self.machine_memory,
            free_cores=share * self.free_cores,
            card=card and Card(share * card.flops, share * card.fp32_flops, share * card.bytes_per_s),
        )


def cores_beside(gpus: int, cores: int | None) -> int:
    """Return the cores of a node that are left when the process of each GPU, or of a processor's stage, has one.

    If `cores` is not known, a node with several GPUs has those that its Slurm job would ask for.
    """
    if not cores:
        return max(USUAL_FREE_CORES, (CORES_A_CARD - 1) * gpus)
    return max(1, cores - gpus)


def span_the_internet(machines: Sequence[PlannedParticipant]) -> bool:
    """Whether a run of these machines needs `mesh.profile=wan`: they are at several sites, or have a home's links."""
    if len({machine.site or machine.lab for machine in machines}) > 1:
        return True
    links = [machine.connection for machine in machines if not (machine.site or machine.lab)]
    return any(min(link.up, link.down) < CLUSTER_LINK.up or link.delay_s > CLUSTER_LINK.delay_s for link in links)


def states_time_shares(machines: Sequence[PlannedParticipant]) -> bool:
    """Whether any site says that it has its cards for only a part of the time."""
    return any(machine.site and machine.site.time_share < 1 for machine in machines)


def time_shares(machines: Sequence[PlannedParticipant]) -> list[float]:
    """Return the share of the time for which each machine is there."""
    if not states_time_shares(machines):
        return [USUAL_TIME_SHARE] * len(machines)
    return [machine.site.time_share if machine.site else 1.0 for machine in machines]
