"""Gives the founders of an open run their door and public page, and a contributor a quieter driver."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from rich.console import Console

from actors.steps.consensus.contributors import MachineName
from orchestrator.config.run_config import RunConfig
from orchestrator.run.features.extension import RunExtension, SiteKind
from sharding.parts import find_part

if TYPE_CHECKING:
    from orchestrator.run.features.feature import DriverContext, Feature
    from orchestrator.telemetry.sinks.base import Sink


class ContributorSite(SiteKind):
    """A stranger's machine that has come through the door of an open run."""

    needs_warnings = False  # they would be advice for the lab
    refuses_finished_run = False  # its one report folder serves all starts, and the door knows of the end
    rests = True
    leaves_on_request = False  # the run has been resumed, so nobody is there who could let it leave
    shows_results = False  # they are the lab's business
    may_hold_only_replica = False  # founders have every stage

    def display(self, config: RunConfig, console: Console) -> Callable[[], Sink] | None:
        """Show only this machine's work and credit, unless the user has asked for everything."""
        if config.telemetry.verbose:
            return None
        from orchestrator.open_run.contributor.display import ContributorDisplay

        is_live = config.telemetry.progress != "lines" and console.is_terminal and not console.is_dumb_terminal
        site = config.site
        return partial(ContributorDisplay, console, site.names[0], site.folder, config.limits, is_live=is_live)


class OpenRuns(RunExtension):
    """See `RunExtension` for when each method is called."""

    settings = ("layout.reserved_stages", "public.page")

    def check(self, config: RunConfig) -> None:
        """Check the page's address, and that the check of accounts is installed."""
        from orchestrator.open_run.admission.preflight import check_public_url

        check_public_url(config.public)
        account = config.public.accounts.partition(":")[0]
        if account not in ("", "list"):
            find_part("account", account)

    def ask_user(self, config: RunConfig, console: Console) -> None:
        """Ask whether the page may offer this copy of Tessera."""
        if config.public.page and not config.public.install:
            from orchestrator.open_run.public_page.offered_wheel import ask_to_publish

            ask_to_publish(console)

    def site_kind(self, config: RunConfig) -> SiteKind | None:
        """A contributor is known by the form of the name that a door has given it."""
        site = config.site
        is_contributor = not site.manages and len(site.names) == 1 and MachineName.parse(site.names[0]) is not None
        return ContributorSite() if is_contributor else None

    def features(self, context: DriverContext) -> Iterator[Feature]:
        """Open a door at each founding site."""
        config = context.config
        if config.layout.reserved_stages and config.site.founds and config.site.trains:
            from orchestrator.open_run.door_and_page import DoorAndPage

            yield DoorAndPage(context)

    def repeats_job(self, config: RunConfig) -> bool:
        """An open run lasts for weeks, so its job is submitted again after every failure."""
        return bool(config.layout.reserved_stages)

    def found_finished(self, config: RunConfig, console: Console) -> None:
        """Let the page say that the run has finished."""
        from orchestrator.open_run.door_and_page import publish_end

        publish_end(config, console)


EXTENSION = OpenRuns()
