"""Lets a new driver take over the participants of a run whose driver has died.

Participants keep training without their driver. When the user repeats the command, `starting.run` finds the dead
driver's *note*, an `ActiveRun` file with the Ray cluster's address and the command's settings, and calls
`find_living_site`. The participants know everything that was decided at their start, such as the checkpoint and the
timeline, so the new driver continues with their config and chooses none of that again.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import ray

from actors.interface.report_sink import PackedOpener
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.cluster.address import ClusterUnreachableError
from orchestrator.run.control.run_connection import RunConnection
from orchestrator.run.local.active_runs import ActiveRun, runs_folder
from orchestrator.run.local.local_cluster import keep_local_cluster
from orchestrator.run.local.orphans import differing_settings
from orchestrator.run.local.run_claim import is_under_way
from orchestrator.run.participants.calls import answers_in_time
from orchestrator.run.participants.launcher import LaunchedParticipant
from orchestrator.run.participants.report import ReportOpener
from orchestrator.telemetry.records.genesis import Genesis, LedgerError
from orchestrator.telemetry.records.run_records import records_class

ANSWER_S = 60.0
"""The time that the participants have to answer. Ray needs a part of it to restart one that was killed."""
STRAYS_S = 120.0
"""Ray ends a node, with its participants, about a minute after it has lost its head."""
MAX_NAMED = 3
"""An error names at most this many of the settings that differ."""


@dataclass(frozen=True)
class LivingSite:
    """The participants that a dead driver has left. This process is connected to their Ray cluster."""

    note: ActiveRun
    config: RunConfig
    """The config with which they have started, with the new command's page and outputs."""
    participants: tuple[LaunchedParticipant, ...]
    genesis: Genesis
    """The signed record of how the run began."""


def find_living_site(note: ActiveRun, given: RunConfig, connect: Callable[[str, str], None]) -> LivingSite | None:
    """Connect to the participants of a dead driver's note. If they have all ended, disconnect and return None.

    Args:
        note: from `orphaned_run`.
        given: the config of the new command, before anything is resolved.
        connect: connects to Ray, given an address and where that comes from. Raises ClusterUnreachableError.

    Raises ConfigError if they live but cannot be taken over.
    """
    try:
        connect(note.address, "from this machine's list of runs")
    except ClusterUnreachableError:  # another cluster has the address now, or this one is just ending
        return None
    with contextlib.ExitStack() as connection:
        connection.callback(ray.shutdown)
        actors = RunConnection(note.run_id, note.address, "").actors()
        # A site that names no participants has started all of them.
        own = {name: actor for name, actor in actors.items() if name in (given.site.names or actors)}
        if not own:
            if given.site.starts_all:
                _wait_for_strays(note.run_id)
                # With the note, the next start would have to wait until the claim of the store has run out.
                (runs_folder() / f"{note.run_id}.json").unlink(missing_ok=True)
            return None
        _check_same_command(note, given)
        specs = answers_in_time([actor.spec.remote() for actor in own.values()], ANSWER_S)
        if not specs:
            raise _refusal(note, "none of its participants answers. Try again in a minute")
        sink = specs[0].sink
        opener = sink.opener if isinstance(sink, PackedOpener) else sink
        assert isinstance(opener, ReportOpener), "the launcher gives one to every participant"
        try:
            genesis = records_class().genesis_in(Path(opener.folder))
        except LedgerError:
            raise _refusal(note, f"its records are missing from {opener.folder}. Put that folder back") from None
        keep_local_cluster(note.address)
        connection.pop_all()
    participants = tuple(LaunchedParticipant(spec, own[spec.name]) for spec in specs)
    return LivingSite(note, _with_own_sections(opener.config, given), participants, genesis)


def _wait_for_strays(run_id: str) -> None:
    """Wait for participants that the cluster does not know, since its head is new. They keep their store in use."""
    deadline = time.monotonic() + STRAYS_S
    while is_under_way(run_id) and time.monotonic() < deadline:
        time.sleep(1.0)


def _check_same_command(note: ActiveRun, given: RunConfig) -> None:
    """Raise ConfigError if the new command's settings differ from those of the dead driver's command."""
    keys = differing_settings(note, given)
    if keys:
        named = ", ".join(keys[:MAX_NAMED]) + (" and more" if len(keys) > MAX_NAMED else "")
        raise _refusal(note, f"this command differs in {named}. Attach to it with the line that has started it")


def _refusal(note: ActiveRun, reason: str) -> ConfigError:
    stop = f"stop it with `tessera stop {note.run_id}`"
    return ConfigError(f"Run {note.run_id} continues without its driver, but {reason}, or {stop}.")


def _with_own_sections(running: RunConfig, given: RunConfig) -> RunConfig:
    """Take the settings that only the driver reads from the new command. The report stays where participants write."""
    before = running.telemetry
    telemetry = replace(given.telemetry, output=before.output, folder_suffix=before.folder_suffix)
    return replace(running, public=given.public, telemetry=telemetry)
