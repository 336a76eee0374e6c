"""The `public` section of the run config, as plain data. `open_run/config_hooks.py` checks it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from annotated_types import Interval, Unit


@dataclass(frozen=True)
class PublicConfig:
    """How a founding site of an open run admits strangers, and what it publishes. See `layout.reserved_stages`."""

    listen: str = "auto:7480"
    """Host:port at which strangers queue. `auto`: the host of `mesh.listen`, else all interfaces, or 127.0.0.1 with
    mesh.profile=local."""
    doors: list[str] = field(default_factory=list)
    """Host:port at which strangers reach each founding site. Empty: the invitation's hosts, or this machine, at the
    port of `listen`."""
    min_up_mbps: Annotated[float, Interval(ge=0, le=1_000_000), Unit("Mbit/s")] = 0.0
    """The lowest bandwidth that may join, in either direction. Only the contributor's own command checks it."""
    min_tflops: Annotated[float, Interval(ge=0, le=1_000_000), Unit("TFLOP/s")] = 0.0
    """The same for the slowest device."""
    max_contributors: Annotated[int, Interval(ge=0, le=1_000)] = 0
    """The most seats for contributors; a machine may take several. 0: about as many as make the run faster."""
    accounts: str = ""
    """Require an account: `list:FILE`, with a name or a key on each line, or `NAME:ARGUMENT` for a plug-in."""
    page: str = ""
    """A folder or fsspec URL for the public page and its signed records. Keep it for a resume."""
    install: str = ""
    """The URL of a git repository or wheel from which the page's command installs Tessera. Empty: the page has a wheel
    of an unchanged release. `own`: also of your changes. `none`: no such command."""
    url: str = ""
    """The URL at which people read the page. Empty: that of its bucket, if `page` is in S3 or GCS."""
    title: str = ""
    """The heading of the page. Empty: the run's id."""
    description: str = ""
    """What the model is for, and why people should help. An empty line begins a paragraph."""
    lab: str = ""
    """Who runs it. In this and the following texts, URLs and email addresses become links."""
    contact: str = ""
    """How contributors reach the lab and each other."""
    data: str = ""
    """What the model is trained on."""
    license: str = ""
    """The model's future licence."""
    reward: str = ""
    """What contributors get, such as the final weights."""
