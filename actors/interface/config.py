"""How a participant meets the others."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal

from annotated_types import Interval, Unit

from actors.interface.listen_address import AUTO


@dataclass(frozen=True)
class MeshSettings:
    """How participants reach each other, and which of them run at this site."""

    profile: Literal["local", "lan", "wan"] = "local"
    """Network between participants; it sets their timeouts. Over the internet: wan, which also rounds activations to
    8 bits by default. On a Ray cluster of several nodes, `local` counts as `lan`."""
    listen: str = AUTO
    """Host that participants bind, or host:port for a single one. `auto`: the address of their Ray node. By default a
    simulation has 127.0.0.1, and after `tessera ticket` also the machine's address. With an invitation, a ticket or
    `tessera host`, they usually bind all interfaces. An invitation also gives the port."""
    advertise: str = AUTO
    """Host to which other participants connect, or host:port for a single one. `auto`: the address in the invitation or
    in `--address`; without one the bound address, or that of the Ray node if all interfaces are bound. `none`: they
    cannot connect to it, because a router is in between; it connects to them. By default, `tessera join` tests whether
    they can."""
    invitation_dir: str = ""
    """Folder made by `tessera invite`: roster, certificates and keys. Empty: the launcher makes them."""
    participants: list[str] = field(default_factory=list)
    """With an invitation: names of this site's participants. Empty: all."""
    relay_mbps: Annotated[float, Interval(ge=0, le=1_000_000), Unit("Mbit/s")] = 1000.0
    """What a participant here relays for others that are behind routers, in both directions together. They have equal
    shares. It takes at most a quarter of `limits.up_mbps`. 0: nothing."""
    relay_gb_per_day: Annotated[float, Interval(ge=0, le=1_000_000), Unit("GB")] = 10_000.0
    """The same for each day. After that, others have to find another relay."""
    map_port: bool = False
    """`tessera join` and `host` ask the router to forward a port, by PCP, NAT-PMP or UPnP. If others reach it, they
    connect directly, and this machine relays for them."""
    lan_discovery: bool = False
    """Participants here announce themselves in their local network, and search it when they know no other. It needs
    the extra `lan`."""
    rendezvous: str = ""
    """Folder at any URL (`s3://`, `file://`, a path) in which participants keep a file with their addresses. Whoever
    has lost all others finds the run through it. Some participants need to write there."""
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
    """The stage that `tessera join` asks for, to replace a lost machine; -1 lets the run choose. A hosted run considers
    it if nobody serves that stage, and any run with `layout.guests_choose_stage=true`."""
    relay: str = ""
    """Host or host:port of the `tessera relay` at which friends reach a host that cannot open a port. `tessera host
    --relay` sets it."""
    relays: list[str] = field(default_factory=list)
    """Host or host:port of further relays of a club. Members meet there, also while the host is off. Guests learn the
    host's."""
    proxy: str = ""
    """`http://HOST:PORT` or `socks5://HOST:PORT` of the proxy through which this machine reaches all others, but for
    those in `NO_PROXY`. Empty: it connects directly, or else through `HTTPS_PROXY` or `ALL_PROXY`. `none`: directly."""
    idle_limit_s: Annotated[float, Interval(ge=0, le=1_000_000), Unit("s")] = 0.0
    """The least time that a lab's Slurm job waits for absent labs, before it goes back to the queue. 0: the host's
    value, or else no limit."""
    common_start_s: Annotated[float, Interval(ge=1, le=1_000_000), Unit("s")] = 3600.0
    """The labs' jobs have common starts at its multiples in Unix time."""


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
