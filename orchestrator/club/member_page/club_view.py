"""The club as a member thinks of it, as the values that her page shows. It has no word of the protocol."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from itertools import islice
from typing import Any

from actors.interface.status import MeshStatus, RunPhase
from checkpoint.sealing.format.charter import machine_code
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.remembered import RememberedHost
from orchestrator.club.folder.stored_state import RESTORED
from orchestrator.club.formats.charters import trustee_name
from orchestrator.club.formats.versions import DraftedRun, Version, VersionState, is_worse, version_of
from orchestrator.club.member_page.absences import only_way
from orchestrator.club.member_page.activity import Activity, Training, activity_of, has_met, present_in
from orchestrator.club.people.governance import Governance
from orchestrator.club.versions.contributions import Contribution, Contributions, State, accepted_files
from orchestrator.club.versions.learned_share import LearnedShares
from orchestrator.club.versions.version_sources import CHOSEN
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.rows.documents import Conversation
from orchestrator.telemetry.incidents.incident import names
from orchestrator.trustees.members import FURTHER_MACHINE

Json = dict[str, Any]
MAX_SAMPLED = 3
MAX_QUESTION = 500
ORDINARY_QUESTIONS = ("What is 2+2?", "Give me a tip for better sleep.")
FROM_BACKUP = "This is what your backup had. It may be out of date until this machine reaches another member."


def club_view(
    club: ClubFolder,
    status: MeshStatus | None,
    waiting: str,
    *,
    next_run: DraftedRun | None = None,
    is_brief: bool = False,
    shares: LearnedShares | None = None,
) -> Json:
    """Return all that the page shows of a club. Raises ValueError, OSError.

    Args:
        club: as this machine has stored it.
        status: of its run, if one is under way here.
        waiting: what this machine's command waits for, if anything.
        next_run: the one for which the host has gathered people last.
        is_brief: whether the run has waited no longer than it does between two versions.
        shares: what earlier calls have counted of the files.
    """
    if status is not None and status.phase in (RunPhase.STOPPED, RunPhase.LEFT, RunPhase.FAILED):
        status = None  # it says who was on, and no longer who is
        waiting = waiting or "this machine's run has ended"
    notice = club.notice
    is_gathering = next_run is not None and (next_run.number > notice.number or not notice.founders)
    drafted = next_run.versions if next_run and is_gathering else ()
    versions = _with_drafted(club.versions(), drafted)
    rules = Governance(club) if notice.charters else None
    host = rules.charter.host if rules else notice.host
    now = activity_of(club, status, waiting, host, drafted, is_brief=is_brief)
    rows = [_version(one, versions, notice.answering, now) for one in reversed(versions)]
    is_unfinished = bool(versions) and versions[-1].state is VersionState.TRAINING
    view: Json = {
        "doing": now.doing,
        "waiting": now.waiting[:1].upper() + now.waiting[1:],
        "needed": now.needed,
        "founding": now.founding,
        "is_working": now.answers or now.training is Training.UNDER_WAY,
        "is_starting": status is None and not waiting and not drafted,
        "answering": notice.answering,
        "unfinished": rows[0] | {"is_drafted": bool(drafted)} if is_unfinished else None,
        "outdated": FROM_BACKUP if (club.folder / RESTORED).exists() and not has_met(status) else "",
        "progress": _progress(notice.in_training, status) if now.training is not Training.NOT_BEGUN else None,
        "people": _people(club, rules, status),
        "versions": rows,
        "safety": list(_safety(rules, status)),
        "is_host": host == club.folder.name,
        "files": [],
        "next": "",
        "takes_files": False,
    }
    if rules is not None and (admission := _admission(club, rules)):
        view |= {"doing": admission, "needed": "", "is_working": False}
    with contextlib.suppress(ValueError):  # a club with a bucket, or one that has not begun, takes no files
        view |= _files(club, Contributions(club), shares or LearnedShares())
    return view


def _admission(club: ClubFolder, rules: Governance) -> str:
    """Return what a newcomer has to know until the trustees have admitted her machine; else an empty text."""
    machine = rules.log.identity.peer_id
    is_member = rules.charter.seat(machine) or any(one.peer_id == machine for one in club.notice.founders)
    if rules.charter.admission != "trustees" or is_member or rules.charter.has_removed(machine, club.folder.name):
        return ""
    if refusal := rules.own_refusal():
        return f"This machine is not admitted. {refusal}"
    return f"This machine waits for a trustee to admit it. Read her its code: {machine_code(machine)}."


def _with_drafted(stored: list[Version], drafted: Sequence[Version]) -> list[Version]:
    """The next run knows how the stored training has ended, and may have a further version."""
    if not drafted:
        return stored
    ended = {one.number: one for one in stored if one.state is not VersionState.TRAINING}
    return sorted(({one.number: one for one in drafted} | ended).values(), key=lambda one: one.number)


def _progress(version: Version | None, status: MeshStatus | None) -> Json | None:
    if version is None or status is None or not status.total_steps or status.step < version.first_commit:
        return None
    steps = status.total_steps - version.first_commit
    return {"step": min(steps, status.step - version.first_commit), "steps": steps}


def _people(club: ClubFolder, rules: Governance | None, status: MeshStatus | None) -> list[Json]:
    stages = {one.name: one.stage for one in club.notice.founders}
    present = {club.folder.name}
    if status is not None:
        stages |= status.away | {one.name: one.stage for one in status.participants}
        present = present_in(status)
    trustees = {trustee_name(rules.charters, one) for one in rules.charter.trustees} if rules else set()
    host = rules.charter.host if rules else club.notice.host
    return [
        {
            "name": name,
            "stage": stage,
            "is_on": name in present if status is not None or name in present else None,
            "roles": [
                *["host"] * (name == host),
                *["trustee"] * bool({name, FURTHER_MACHINE.sub("", name)} & trustees),
            ],
        }
        for name, stage in sorted(stages.items())
    ]


def _state(version: Version, answering: Version | None, now: Activity) -> str:
    if version.state is VersionState.TRAINING:
        return now.training
    if answering is None or not version.is_usable:
        return version.state
    if version.number == answering.number:
        return "answers" if now.answers else "silent"
    return "worse" if version.number > answering.number and is_worse(version, answering) else version.state


def _version(version: Version, versions: list[Version], answering: int, now: Activity) -> Json:
    return {
        "number": version.number,
        "state": _state(version, version_of(versions, answering), now),
        "is_usable": version.is_usable,
        "loss": version.loss,
        "first_loss": version.first_loss,
        "parent": version.parent,
        "scores": version.scores.lines() if version.scores else [],
        "problem": version.scores.problem if version.scores else "",
        "data": version.data,
        "people": list(version.people),
    }


def _safety(rules: Governance | None, status: MeshStatus | None) -> Iterator[Json]:
    if status is not None and status.copies:
        fewest = min(status.copies)
        who = {0: "One part is only with people who are off", 1: "One part is with only one person who is on"}
        text = who.get(fewest, f"Each part is on the disks of {fewest} people or more")
        yield {"is_good": fewest > 1, "text": f"{text}, as saved at step {status.copies_commit:,}."}
    if rules is not None:
        charter = rules.charter
        people = names(sorted(trustee_name(rules.charters, one) for one in charter.trustees))
        spare = len(charter.trustees) - charter.threshold
        keys = f"It survives the loss of {spare} of their keys." if spare else "One lost key would lose it."
        yield {"is_good": spare > 0, "text": f"{charter.threshold} of {people} can open the model together. {keys}"}
        if charter.admission == "host":
            yield {"is_good": False, "text": f"{charter.host} alone decides who gets a part of the model."}
    if status is not None and (warning := only_way(status)):
        yield {"is_good": False, "text": warning[0].upper() + warning[1:]}


def _files(club: ClubFolder, known: Contributions, shares: LearnedShares) -> Json:
    files = [one for one in known.all() if one.state is not State.WITHDRAWN]
    new = _new_files(club, files)
    return {
        "files": [_file(club, known, one, shares) for one in files],
        "next": _next_command(club, new) if new and known.is_host else "",
        "takes_files": True,
    }


def _file(club: ClubFolder, known: Contributions, file: Contribution, shares: LearnedShares) -> Json:
    values = asdict(file) | {"since": known.arrived_at(file), "is_here": known.arrived(file) == 1, "lack": ""}
    versions = [one for one in club.notice.versions if one.is_usable and one.number in file.versions]
    if file.state is State.ACCEPTED and versions:
        values["state"], values["lack"] = shares.words(club, known, file, versions[-1])
    return values


def _new_files(club: ClubFolder, files: Sequence[Contribution]) -> list[Contribution]:
    usable = {one.number for one in club.notice.versions if one.is_usable}
    return [one for one in files if one.state is State.ACCEPTED and not usable.intersection(one.versions)]


def _next_command(club: ClubFolder, new: Sequence[Contribution]) -> str:
    words = ["tessera", "host", "--continue"]
    if len(ClubFolder.all()) > 1:
        words += ["--name", club.folder.name, f"run_id={club.notice.run_id}"]
    return shlex.join([*words, *_objective(club, new)])


def objective_for_new_files(club: ClubFolder) -> list[str]:
    """Return the setting that the next version needs to learn the accepted files, if any. Raises OSError."""
    with contextlib.suppress(ValueError):  # the club takes no files
        return _objective(club, _new_files(club, Contributions(club).all()))
    return []


def _objective(club: ClubFolder, new: Sequence[Contribution]) -> list[str]:
    remembered = RememberedHost.find(club.notice.run_id, club.folder.name)
    is_dpo = remembered is not None and remembered.settings.get("train.objective") == "dpo"
    if remembered is not None and remembered.teaches:  # a lesson learns the chosen answers of pairs, too
        return ["train.objective=teach"] * bool(new and is_dpo)
    has_pairs = all(one.has_pairs for one in new)
    return [f"train.objective={'dpo' if has_pairs else 'next-token'}"] * (bool(new) and has_pairs != is_dpo)


def sample_questions(club: ClubFolder | None, number: int) -> list[str]:
    """Return a question of each of a few files that were new in a version, and two ordinary ones. Raises OSError."""
    found = []
    with contextlib.suppress(ValueError):  # the club takes no files, or one cannot be read
        new = ((one, path) for one, path in accepted_files(club) if path and one.versions[:1] == (number,))
        for one, path in islice(new, MAX_SAMPLED):
            row = next(iter(open_corpus(DataConfig(str(path), CHOSEN if one.has_pairs else one.field))), None)
            asked = (
                [turn["content"] for turn in row.messages if turn["role"] == "user"]
                if isinstance(row, Conversation)
                else []
            )
            found += [text[:MAX_QUESTION] for text in asked[-1:]]
    return [*found, *ORDINARY_QUESTIONS]
