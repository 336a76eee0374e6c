"""Defines how an extension takes part in a run: `RunExtension` adds checks and features, `SiteKind` alters the driver.

Every run imports each extension's `driver_hooks.py`, and does so before Ray has its token. So neither this module nor
those import Ray, and they import a feature only once the config asks for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from operator import attrgetter
from typing import TYPE_CHECKING

from rich.console import Console

from actors.steps.averaging.formats import EXACT_BITS, rounding_to
from orchestrator.artifacts.seals.sealed_run import played_trustees
from orchestrator.config.run_config import RunConfig
from sharding.extensions import Hook, MissingExtensionError

if TYPE_CHECKING:
    from orchestrator.run.features.feature import DriverContext, Feature
    from orchestrator.telemetry.sinks.base import Sink

EXTENSION_SETTINGS = (
    "layout.reserved_stages",
    "mesh.hosted",
    "mesh.lan_discovery",
    "mesh.map_port",
    "mesh.relay",
    "mesh.relays",
    "mesh.rendezvous",
    "public.page",
    "serve.only",
    "serve.while_training",
    "telemetry.eval_tasks",
)
"""The core does not carry these out. Without their extension, a run would silently ignore them."""


class SiteKind:
    """Answers the driver's questions about how a site behaves. An extension subclasses it for its own sites.

    The defaults are those of an ordinary site, which has started a run or was invited to one.
    """

    needs_warnings = True
    """Whether the user should see what was found about the model and the data."""
    refuses_finished_run = True
    """Whether the report of a finished run in its folder keeps the site from starting."""
    first_phase = "starting Ray"
    """What the display says while its own Ray cluster starts."""
    is_patient = False
    """Whether it waits without a limit for participants that do not answer."""
    rests = False
    """Whether it polls less often while nothing happens. A lab's admission server and page need a fresh status."""
    leaves_on_request = True
    """Whether its participants leave in order when a program asks the driver to stop."""
    stopped_by_others = "the run has ended for this machine"
    """Why a site that can come back has stopped, if nobody on this machine has asked for that."""
    shows_results = True
    """Whether the last lines name the report, the scores and the checkpoint."""
    shows_scores = True
    """Whether they also show the scores of a lesson."""
    may_hold_only_replica = True
    """Whether it may be the only one with a stage, so that it cannot leave until another has taken its place."""
    keeps_changes = True
    """Whether its driver orders a change of `tessera set` again that a stop has lost."""

    def display(self, config: RunConfig, console: Console) -> Callable[[], Sink] | None:
        """Return what makes its display in the terminal; None for the one that `telemetry.progress` names."""
        return None

    def why_another_run_follows(self, config: RunConfig) -> str:
        """Return why the run has stopped, if this site's command goes on and says what follows; otherwise nothing."""
        return ""

    def trustees(
        self, start: RunConfig, notify: Callable[[str], None], *, is_chosen: bool
    ) -> AbstractContextManager[object]:
        """Return what answers for the trustees of this machine. `is_chosen`: the user has named the checkpoint."""
        return played_trustees(start, is_chosen=is_chosen)


class RunExtension:
    """What an extension adds to a run. Every run calls it, so it decides by the config whether to act."""

    settings: tuple[str, ...] = ()
    """Those of `EXTENSION_SETTINGS` that it carries out."""

    def check(self, config: RunConfig) -> None:
        """Raise ValueError in a dry run for what its features would refuse, without the data or a network."""

    def ask_user(self, config: RunConfig, console: Console) -> None:
        """Ask questions before a command starts its run. Calls of the API skip this."""

    def site_kind(self, config: RunConfig) -> SiteKind | None:
        """Return the kind of this site, if it is one of the extension's."""
        return None

    def features(self, context: DriverContext) -> Iterable[Feature]:
        """Make its features of a driver, one at a time. Raises ConfigError."""
        return ()

    def repeats_job(self, config: RunConfig) -> bool:
        """Return whether this run's Ray job is repeated until it succeeds, so that finding it finished is no error."""
        return False

    def found_finished(self, config: RunConfig, console: Console) -> None:
        """Do what the earlier attempt of a repeated job may have left undone."""


RUN_EXTENSIONS: Hook[RunExtension] = Hook("orchestrator", "driver_hooks", "EXTENSION")
_PARTICIPANT_SETTINGS: Hook[tuple[str, ...]] = Hook("actors", "site_hooks", "SETTINGS")
"""Those of `EXTENSION_SETTINGS` that an extension carries out which has no folder in `orchestrator/`."""
_LOCAL_ROUNDS: Hook[type] = Hook("actors.steps", "round_hooks", "LocalRounds")
"""The hook that participants need for local steps. The driver checks it first, to fail before the launch."""


def check_extensions(config: RunConfig) -> None:
    """Raise MissingExtensionError for a setting that none of the extensions here carries out."""
    carried_out = {name for extension in RUN_EXTENSIONS.all() for name in extension.settings}
    carried_out.update(*_PARTICIPANT_SETTINGS.all())
    for name in EXTENSION_SETTINGS:
        if name not in carried_out and attrgetter(name)(config):
            raise MissingExtensionError.needed_by(name)
    if config.averaging.bits < EXACT_BITS:
        rounding_to(config.averaging.bits)  # called only because it raises without its extension
    if config.averaging.has_local_steps:
        _LOCAL_ROUNDS.require("averaging.interval above 1")


def kind_of_site(config: RunConfig) -> SiteKind:
    """Return the kind of the site that these settings describe."""
    kinds = (extension.site_kind(config) for extension in RUN_EXTENSIONS.all())
    return next(filter(None, kinds), SiteKind())
