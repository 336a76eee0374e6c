"""Lists the versions of a club's model, and finds the checkpoint, the records or the stages of one."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from orchestrator.audit.shares.division import whose_data
from orchestrator.audit.verification.progress import reading_progress
from orchestrator.club.folder.club_folder import ClubFolder, club_named, versions_json
from orchestrator.club.folder.start import printable, score_lines
from orchestrator.club.formats.versions import Version, version_of
from orchestrator.club.migrations.versions import with_validation_sets
from orchestrator.config.run_config import ConfigError
from orchestrator.telemetry.report_folders import folder_of_run

SCORED_VERSIONS = 5
"""The scores of older ones are only in `--json`."""


def show_versions(run_id: str, *, as_json: bool, console: Console) -> int:
    """Print the versions of a club's model, and return the exit code. Raises ValueError, OSError."""
    if as_json:
        sys.stdout.write(json.dumps(versions_json(run_id), indent=1) + "\n")
        return 0
    club = club_named(run_id)
    versions = club.versions()
    versions = with_validation_sets(versions)
    sets = list(dict.fromkeys(one.validation for one in versions if one.loss is not None))
    table = Table("version", "state", "from", "steps", "data", "loss before", "loss after", box=None, pad_edge=False)
    for one in versions:
        state = "answers" if one.number == club.notice.answering else one.state.value
        mark = f" ({sets.index(one.validation) + 1})" if len(sets) > 1 and one.loss is not None else ""
        losses = ("" if loss is None else f"{loss:.4f}{mark}" for loss in (one.first_loss, one.loss))
        cells = str(one.number), state, str(one.parent or "base"), f"{one.steps:,}", printable(one.data), *losses
        table.add_row(*map(Text, cells))
    console.print(table)
    answering = version_of(versions, club.notice.answering)
    scored = [line for one in versions[-SCORED_VERSIONS:] for line in score_lines(one, answering)]
    for line in (*scored, *_remarks(versions, sets)):
        console.print(printable(line))
    return 0


def _remarks(versions: Sequence[Version], sets: Sequence[str]) -> list[str]:
    lines = ["All losses are on one validation set."] if len(sets) == 1 else []
    if len(sets) > 1:
        lines.append("The number in brackets is that of the validation set. Only losses on one set can be compared.")
    if pairs := [str(one.number) for one in versions if one.validation.startswith("pairs") and one.loss is not None]:
        lines.append(f"Version {', '.join(pairs)} has the loss of preference fine-tuning, which begins at 0.6931.")
    lines += [whose_data(one.number, one.people) for one in versions if one.people]
    if earlier := [one.number for one in versions if one.is_usable][-2:-1]:
        back = f"`tessera host --serve {earlier[0]}`"
        lines.append(f"The host goes back to a version as with {back}, or trains on from it with --from {earlier[0]}.")
    return lines


def verified_folder(target: str, version: int) -> str:
    """Return the folder that `tessera verify` checks: for a club, that of a version's training. Raises ValueError."""
    club = club_named(target) if version else ClubFolder.find(target)
    if club is None or not club.notice.versions or (not version and Path(target).exists()):
        return target
    number = version or club.notice.versions[-1].number
    report = folder_of_run(f"{target}-v{club.version(number).number}" if number > 1 else target)
    with reading_progress() as shown:
        return str(report if report.is_dir() else club.training_records(number, shown))


def share_places(places: Sequence[str], version: int) -> list[str]:
    """Return the places of `tessera shares`: for a club, also the records of all its runs. Raises ValueError."""
    first, *more = places
    club = club_named(first) if version else ClubFolder.find(first)
    if club is None or (not version and Path(first).exists()):
        return list(places)
    with reading_progress() as shown:
        records = club.records(shown)
    report = folder_of_run(club.notice.run_id)
    is_alone = len(ClubFolder.all(club.notice.run_id)) == 1  # reports are named by the run id alone
    reports = [str(report.parent)] if is_alone and report.is_dir() else []
    if version:
        return [str(club.training_records(version)), *reports, *more]
    return [str(records[min(records)]), *reports, *more] if records else list(places)


def check_answers(run_id: str, version: int) -> None:
    """Raise ConfigError unless the stages of a club answer with this version."""
    answering = club_named(run_id).notice.answering
    if answering != version:
        raise ConfigError(
            f"The stages answer with version {answering}. The host lets version {version} answer with "
            f"`tessera host --serve {version}`; without --run, the trustees are asked for its checkpoint."
        )
