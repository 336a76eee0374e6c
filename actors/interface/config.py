"""Defines the config section `mesh`: how a participant finds and reaches the others."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal

from annotated_types import Interval, Unit

from actors.interface.listen_address import AUTO


@dataclass(frozen=True)
class MeshSettings:
    """How participants reach each other, and which of them run at this site."""

    profile: Literal["local", "lan", "wan"] = "local"
    """The network, which sets the timeouts. `wan` is for the internet. On a Ray cluster of several nodes, `local`
    counts as `lan`."""
    listen: str = AUTO
    """Host that participants bind, or host:port for a single one. `auto`: their Ray node's address, 127.0.0.1 in a
    simulation, and usually all interfaces with other sites."""
    advertise: str = AUTO
    """Host to which others connect, or host:port for a single participant. `auto`: that of the invitation or
    `--address`, else the bound one. `none`: it is behind a router, and only connects outwards."""
    invitation_dir: str = ""
    """The folder that `tessera invite` has made."""
    participants: list[str] = field(default_factory=list)
    """With an invitation: names of this site's participants. Empty: all."""
    relay_mbps: Annotated[float, Interval(ge=0, le=1_000_000), Unit("Mbit/s")] = 1000.0
    """The bandwidth that a participant here relays for others, at most a quarter of `limits.up_mbps`. 0: none."""
    relay_gb_per_day: Annotated[float, Interval(ge=0, le=1_000_000), Unit("GB")] = 10_000.0
    """The same for each day."""
    map_port: bool = False
    """`tessera join` and `host` ask the router to forward a port, by PCP, NAT-PMP or UPnP. This machine then relays for
    others."""
    lan_discovery: bool = False
    """Participants announce themselves and search for others in their local network. It needs the extra `lan`."""
    rendezvous: str = ""
    """A folder or URL in which participants keep their addresses, so that whoever has lost all others finds the run.
    Some participants need to write there."""
    preemption_notice: Literal["none", "aws", "gcp", "azure"] = "none"
    """Cloud of which this machine is a spot instance. Its participants leave when the cloud gives notice."""
    preemption_url: str = ""
    """Another address of the cloud's metadata service."""
    remove_voters_after_s: Annotated[float, Interval(ge=0, le=1_000_000), Unit("s")] = 0.0
    """A driver with the owner's key removes the lost voters when the run has had no quorum for this long. If they were
    only out of reach, the run can split into two models. 0: never."""
    contacts: list[str] = field(default_factory=list)
    """Addresses at which `tessera join` looks for the run, before the ticket's. `--address` sets it."""
    stage: Annotated[int, Interval(ge=-1, le=4096)] = -1
    """The stage that `tessera join` asks for; -1 lets the run choose. It counts in a club that lacks this stage, and
    with `layout.guests_choose_stage`."""
    relay: str = ""
    """Host or host:port of the `tessera relay` for a club's host that cannot open a port. `--relay` sets it."""
    relays: list[str] = field(default_factory=list)
    """Further relays, at which a club's members meet, also while the host is off."""
    proxy: str = ""
    """`http://HOST:PORT` or `socks5://HOST:PORT` of a proxy for all hosts outside `NO_PROXY`. Empty: a direct
    connection, or else `HTTPS_PROXY` or `ALL_PROXY`. `none`: no proxy."""
    idle_limit_s: Annotated[float, Interval(ge=0, le=1_000_000), Unit("s")] = 0.0
    """How long a lab's Slurm job waits at least for absent labs, before it is requeued. 0: the host's value, or
    `max_idle_s` for twelve common starts, and then less."""
    common_start_s: Annotated[float, Interval(ge=1, le=1_000_000), Unit("s")] = 3600.0
    """The labs' jobs have common starts at its multiples in Unix time."""
    max_idle_s: Annotated[float, Interval(ge=0, le=1_000_000), Unit("s")] = 5400.0
    """How long this lab's Slurm job waits at most, since centres kill jobs with idle GPUs. 0: no limit."""
    direct_links: bool = True
    """Inside one cluster, ranks exchange tensors themselves, by NCCL or Gloo and unencrypted. False: all take the
    encrypted links."""


@dataclass(frozen=True, kw_only=True)
class MeshConfig(MeshSettings):
    """The settings, and how this site has come into its run. The command and the ticket say that; see `Site`."""

    joins: bool = False
    """Whether the site joins a run that is under way, which gives its participant a stage."""
    has_ticket: bool = False
    """Whether the site has come with a ticket, so that it cannot stop the run for all."""
    trusted_decision: str = ""
    """The ticket's `slot:digest` of the decision from which a participant that joins checks all later ones."""
    hosted: bool = False
    """Whether the run is a club's, and outlives its processes. A machine that goes away is expected back, and the
    others wait for it without a limit."""
    labs: bool = False
    """Whether the club's members are labs, so that its run gives up no step that an absent member's disk may have."""
    hands_over: bool = False
    """Whether the labs have a cut for each majority, so that the run writes a checkpoint and ends when one of them has
    to go."""
    nodes: list[str] = field(default_factory=list)
    """The host name of each of `participants`, if they run on several nodes of a Slurm job."""
