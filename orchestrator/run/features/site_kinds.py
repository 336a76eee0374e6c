"""What a driver does differently on a club's machine and on a contributor's, beside having other features."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

from orchestrator.artifacts.trustee.members import member_key, member_trustee
from orchestrator.artifacts.trustee.sealed_run import owner_key, played_trustees
from orchestrator.config.run_config import RunConfig
from orchestrator.run.participants.report import is_contributor


class SiteKind:
    """The answers for an ordinary site, which has started a run or was invited to one."""

    needs_warnings = True
    """Whether the user should see what was found about the model and the data."""
    refuses_finished_run = True
    """Whether the report of a finished run in its folder keeps the site from starting."""
    first_phase = "starting Ray"
    """What the display says while its own Ray cluster starts."""
    is_patient = False
    """Whether it waits without a limit for participants that do not answer."""
    rests = False
    """Whether it polls less often while nothing happens. A lab's door and page need a fresh status."""
    leaves_on_request = True
    """Whether its participants leave in order when a program asks the driver to stop."""
    stopped_by_others = "the run has ended for this machine"
    """Why a site that can come back has stopped, if nobody on this machine has asked for that."""
    shows_results = True
    """Whether the last lines name the report, the scores and the checkpoint."""

    def trustees(
        self, start: RunConfig, notify: Callable[[str], None], *, is_chosen: bool
    ) -> AbstractContextManager[object]:
        """Return what answers for the trustees of this machine. `is_chosen`: the user has named the checkpoint."""
        return played_trustees(start, is_chosen=is_chosen)


class ClubSite(SiteKind):
    """The machine of a club's host, or of one of its members."""

    first_phase = "starting"
    is_patient = True
    rests = True
    stopped_by_others = "stopped for all by its host. The same commands bring the club back"

    def __init__(self, *, trains: bool) -> None:
        self.needs_warnings = not trains  # the host has seen those of a training run while she gathered its members

    def trustees(
        self, start: RunConfig, notify: Callable[[str], None], *, is_chosen: bool
    ) -> AbstractContextManager[object]:
        """Each machine answers for its own person."""
        site = start.site
        key = owner_key(start.checkpoint) if site.manages else member_key(site.names[0])
        return member_trustee(start, key, notify)


class ContributorSite(SiteKind):
    """A stranger's machine that has come through the door of an open run."""

    needs_warnings = False  # they would be advice for the lab
    refuses_finished_run = False  # its one report folder serves all starts, and the door knows of the end
    rests = True
    leaves_on_request = False  # the run has been resumed, so nobody is there who could let it leave
    shows_results = False  # they are the lab's business


def kind_of_site(config: RunConfig) -> SiteKind:
    """Return the kind of the site that these settings describe."""
    if config.mesh.hosted:
        return ClubSite(trains=config.site.trains)
    return ContributorSite() if is_contributor(config) else SiteKind()
