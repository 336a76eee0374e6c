"""A lab's two commands before its first job: it declares its boxes, and approves the run. Both work offline."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Any

from rich.console import Console

from actors.participant.storage.state_dir import DECLARED_BOX, joined_folder, joined_folders
from actors.transport.security.identity import Identity
from checkpoint.format.seal import key_name
from orchestrator.club.backup import remember_command, remember_settings
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.further_boxes import has_one_command, keep_keys, merge_boxes
from orchestrator.club.folder.host_record import FILE, Training
from orchestrator.club.folder.lab_seats import degrees_text
from orchestrator.club.folder.remembered import OF_A_LAB, RememberedHost, remembered_guest
from orchestrator.club.folder.start import printable
from orchestrator.club.folder.stored_state import keep_notice, standing_of
from orchestrator.club.formats.approval import approval_code, approval_lines, unapproved_keys
from orchestrator.club.formats.approval_files import approved_terms, mark_approved
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.tickets import is_of_club
from orchestrator.club.founding.corpus import check_copy, check_present, names_corpus
from orchestrator.club.founding.declarations import (
    lab_named,
    lab_of,
    own_declaration,
    read_labs,
    read_mailed,
    write_for_mail,
)
from orchestrator.club.founding.majorities import second_identity
from orchestrator.club.founding.newcomers import Invitation
from orchestrator.club.log.head import current_notice
from orchestrator.club.migrations.approvals import migrate_approval
from orchestrator.club.people.governance import Question, ask
from orchestrator.club.succession import is_succeeded, own_ticket
from orchestrator.club.switching.cut_text import cut_lines
from orchestrator.club.switching.cuts import has_cuts, job_notice_s
from orchestrator.club.system import SYSTEM, System
from orchestrator.config.given import from_argument
from orchestrator.config.loading import plain_values
from orchestrator.config.run_config import ConfigError
from orchestrator.config.sources import from_arguments, with_whole_values
from orchestrator.environment.output.standard_streams import can_ask
from orchestrator.planning.lab_jobs import SHIPPED_NOTICE_S
from orchestrator.planning.machines.participant import CORES_A_CARD
from orchestrator.run.local.join_lock import only_join, running_join
from orchestrator.tickets.joining.ticket_config import is_renewed, prepare
from orchestrator.tickets.ticket import Ticket
from orchestrator.trustees.members import member_key
from sharding.plan.splits import Degrees
from sharding.pretrained.hub import is_model_source

SCRIPT = "my-runs/slurm.sbatch"


def declare_lab(
    tickets: Sequence[Ticket],
    sites: str,
    settings: Sequence[str],
    out: Path,
    console: Console,
    system: System = SYSTEM,
) -> Path:
    """Make a lab's keys unless it has them, and return the file with its declaration. Raises ValueError, OSError.

    Args:
        tickets: the lab's, one for each box.
        sites: the path of a participants file with the lab's site.
        settings: the lab's own, as `key=value`. Its jobs remember them.
        out: the folder for the file.
        console: for the person.
        system: of this machine.
    """
    first = tickets[0]
    name = lab_of(first.name)
    if not all(is_of_club(one.settings) and (one.run_id, lab_of(one.name)) == (first.run_id, name) for one in tickets):
        raise ConfigError("--sites needs the tickets of one lab, as `tessera host --sites` writes them.")
    host = first.addresses[0][0]
    begun = f"The training of {first.run_id} has begun, so no founding follows on a declaration."
    has_trained = _has_trained(first)
    if first.is_late and not has_trained:
        raise ConfigError(
            f"{begun} Leave --sites out, and run this command in a job: your lab then serves a stage beside its "
            "present holder, once the trustees have admitted it."
        )
    lab = lab_named(read_labs(sites), name, sites)
    if len(lab.boxes) > len(tickets):
        raise ConfigError(
            f"{name} has {len(lab.boxes)} machines in {sites}, but tickets for only {len(tickets)}. Send that file to "
            f"{host}, who repeats `tessera host --sites` with it{', and with --cut-anew' * has_trained}."
        )
    spare = tickets[1:] if (len(lab.boxes), len(tickets)) == (1, 2) else []  # see `Declaration.second`
    invited = len(tickets) - len(spare)
    tickets = tickets[: len(lab.boxes)]
    config = system.ticket_config(first, prepare(first), settings)
    if names_corpus(settings):
        check_present(config.data)
    identities = [prepare_box(ticket, settings) for ticket in tickets]
    identities += (second_identity(prepare(first), ticket) for ticket in spare)
    given = [key for setting in settings for key in from_argument(setting)]
    trustee = str(member_key(name).key.public)
    path = out / f"{name}.declaration"
    declaration = lab.declaration(first.run_id, identities, trustee, Degrees.of(config.local), given)
    for place in (path, own_declaration(identities[0].folder.parent)):
        write_for_mail(place, declaration.signed(identities[0]))
    say = console.print
    if has_trained:
        if has_one_command(folder := identities[0].folder.parent):
            merge_boxes(folder)
        say(f"{begun} The next jobs of {name} have these settings.")
        say(f"If its machines have changed, send {path} to {host}, who asks for new cuts with --cut-anew.")
        return path
    boxes = "its machine" if len(tickets) == 1 else f"its {len(tickets)} machines"
    say(f"{name} has made its keys, which stay in this home folder. Its declaration describes {boxes}.")
    if invited > len(tickets):
        say(f"The participants file of {host} lists {invited}. If that is right, repeat this command with that file.")
    say(f"Send {path} to {host}. It has no secret. When you get {first.run_id}.founding in return, run:")
    say(f"tessera join --approve {first.run_id}.founding")
    return path


def _has_trained(ticket: Ticket) -> bool:
    clubs = ClubFolder.all(f"{ticket.run_id}/{ticket.name}")
    return any(standing_of(club.folder, club.folder / ticket.name, club.notice).has_history for club in clubs)


def prepare_box(ticket: Ticket, settings: Sequence[str]) -> Identity:
    """Make the folder and the key of a box, from which a job starts without arguments. Raises ValueError, OSError."""
    keep_keys(joined_folder(ticket.run_id, ticket.name))
    folder = prepare(ticket)
    remember_command(folder, ["join", ticket.encode(), *settings])
    (folder / DECLARED_BOX).touch()
    return Identity.load_or_create(folder / ticket.name)


def approve_founding(
    path: Path, code: str, console: Console, settings: Sequence[str] = (), system: System = SYSTEM
) -> bool:
    """Show what the host's run trains, store it if the person agrees, and return whether. Raises ValueError, OSError.

    Args:
        path: of the file that `found_club` has written. A club's name means the run that the lab's jobs have heard of.
        code: that of the run, as the person has heard it from the others; empty to ask her.
        console: for the person.
        settings: those of the lab's `data` settings that change, as `key=value`. Its jobs remember them.
        system: of this machine.
    """
    if path.is_file() and (invitation := Invitation.read(path, read_mailed(path))) is not None:
        return _approve_invitation(invitation, path, code, console, settings, system)
    notice, signed, folders = _offered_run(path)
    say = console.print
    for folder in folders if notice.version == 1 else ():
        migrate_approval(folder)
    earlier = [approved_terms(folder) for folder in folders]
    is_known = all(terms is not None and not unapproved_keys(terms, notice) for terms in earlier)
    own_code = approval_code(notice, earlier[0])
    _check_code(path, code, own_code)
    check_lab_model(folders[0], notice)
    check_lab_corpus(folders[0], notice, settings, say, system)

    def agree() -> None:
        store_founding(folders, notice, signed)
        _remember(folders, settings)

    lines = (*plan_lines(notice), *approval_lines(notice, earlier[0]))
    if is_known:
        agree()
        say("You have approved this run already, with these founders and their layers.")
    elif not _is_agreed(Question(own_code, lines, agree), console, has_code=bool(code)):
        return False
    if any(map(running_join, folders)):
        say("Your job follows by itself.")
        return True
    needed = "the host and a majority" if has_cuts(notice) else "all labs"
    say(f"Unless your job is in the queue, submit it on any day. The training begins when the jobs of {needed} run:")
    for line in job_lines(notice, lab_of(folders[0].name), "join"):
        say(line)
    return True


def _approve_invitation(
    invitation: Invitation, path: Path, code: str, console: Console, settings: Sequence[str], system: System
) -> bool:
    say = console.print
    _check_code(path, code, invitation.request.code)
    check_lab_corpus(invitation.folder, invitation.notice, settings, say, system)

    def agree() -> None:
        invitation.store()
        _remember([invitation.folder], settings)

    if not _is_agreed(
        Question(invitation.request.code, tuple(invitation.lines()), agree), console, has_code=bool(code)
    ):
        return False
    say("Submit your job on any day. It takes part once the trustees have agreed:")
    for line in job_lines(invitation.with_new_cuts, invitation.folder.name, "join"):
        say(line)
    return True


def _check_code(path: Path, code: str, own_code: str) -> None:
    if code and code.strip().lower() != own_code:
        raise ConfigError(
            f"The code of {path} is not {code[:40]}. Nothing is approved. Leave --code out to see what it would train."
        )


def _is_agreed(question: Question, console: Console, *, has_code: bool) -> bool:
    say = console.print
    if not (has_code or can_ask(console)):
        for line in question.lines:
            say(printable(line))
        say(f"Nothing is approved yet. To agree, repeat this command with --code {question.code}")
        return False
    if not (is_agreed := ask(question, console, is_confirmed=has_code)):
        say("Nothing is approved.")
    return is_agreed


def _remember(folders: Sequence[Path], settings: Sequence[str]) -> None:
    for folder in folders if settings else ():
        ticket, own = remembered_guest(folder, settings)
        if ticket:
            remember_command(folder, ["join", ticket, *own])
        if hosted := _hosts_settings(folder, settings):
            remember_settings(folder, hosted)


def _hosts_settings(folder: Path, settings: Sequence[str]) -> dict[str, Any]:
    """Return those of the `host` jobs of a lab that has once hosted its club, with these further ones; else none."""
    if (hosted := RememberedHost.find(folder.parent.name, folder.name)) is None:
        return {}
    given = from_arguments(settings)
    kept = hosted.layers(None, given)[0]
    return kept | plain_values(with_whole_values(given, kept), list(given))


def check_lab_model(folder: Path, notice: Notice) -> None:
    """Raise ConfigError if a lab's first job would fail for lack of the model. A notice names no folder of the host."""
    is_hosts_folder = notice.settings.get("model.pretrained_hash") and not notice.settings.get("model.pretrained")
    ticket, own = remembered_guest(folder, [])
    copy = plain_values(from_arguments(own), ["model.pretrained"]).get("model.pretrained")
    if is_hosts_folder and ticket and not notice.first_commit and not (copy and is_model_source(str(copy))):
        lack = f"{copy} is no folder here" if copy else "you have named no copy"
        raise ConfigError(
            f"The model that {notice.run_id} starts from is a folder at {notice.host}, and {lack}, so nothing is "
            "approved: repeat your `tessera join --sites` line with the path of a copy, as in model.pretrained=./model."
        )


def check_lab_corpus(
    folder: Path, notice: Notice, settings: Sequence[str], say: Callable[[str], None], system: System = SYSTEM
) -> None:
    """Raise ConfigError unless the jobs of a box, with these further settings, can use their copy of a run's corpus."""
    ticket, own = remembered_guest(folder, settings)
    if ticket:
        check_copy(notice, Ticket.decode(ticket, is_renewed), own, say, system)
    elif (training := Training.find(f"{folder.parent.name}/{folder.name}")) is not None and is_succeeded(training):
        hosted = _hosts_settings(folder, settings)
        own = [f"{key}={json.dumps(value)}" for key, value in hosted.items() if key.startswith(OF_A_LAB)]
        check_copy(notice, own_ticket(training), own, say, system)


def _offered_run(path: Path) -> tuple[Notice, bytes, list[Path]]:
    """Return the notice that a lab is to approve, also as it was mailed, and the folders of its boxes in that run."""
    clubs = [] if path.is_file() else [club for club in ClubFolder.all(str(path)) if club.notice.labs is not None]
    if not clubs:
        signed = read_mailed(path)
        notice, folders = _checked_founding(path, signed)
        return notice, signed, folders
    if any((club.folder / FILE).exists() and club.notice.host == club.folder.name for club in clubs):
        raise ConfigError(f"This lab hosts {path}, so it has nothing to approve.")
    newest = max((club.notice for club in clubs), key=lambda notice: notice.number)
    assert newest.labs is not None
    seats = {*newest.labs.seats, *(name for cut in newest.labs.cuts for name in cut.seats)}
    folders = [club.folder for club in clubs if club.notice.run == newest.run and club.folder.name in seats]
    if newest.in_training is None or not folders:
        raise ConfigError(f"{path} has no training run that gives this lab a stage, so there is nothing to approve.")
    return newest, b"", folders


def _checked_founding(path: Path, signed: bytes) -> tuple[Notice, list[Path]]:
    """Return the notice in a file, and the folders of this lab's boxes that it gives a stage."""
    try:
        run_id = json.loads(signed)["notice"]["run_id"]
    except ValueError, KeyError, TypeError, RecursionError:
        run_id = ""
    if not (run_id and isinstance(run_id, str)):
        raise ConfigError(f"{path} is not what `tessera host --found` writes. Ask for it again, as an attachment.")
    folders = [folder for folder in joined_folders(run_id) if (folder / folder.name / "ca.pem").exists()]
    if any((folder / FILE).exists() for folder in folders):
        raise ConfigError(f"This lab hosts {run_id}, so it has nothing to approve.")
    if not folders:
        raise ConfigError(
            f"This home folder has declared nothing for {printable(run_id[:64])}. Run this command where you have run "
            "`tessera join --sites`."
        )
    authority = (folders[0] / folders[0].name / "ca.pem").read_bytes()
    try:
        notice = Notice.parse(signed, authority)
    except ValueError:
        raise ConfigError(
            f"{path} is damaged, or not from the host whose tickets you have. Ask for it again."
        ) from None
    if not notice.is_founded_in_advance:
        raise ConfigError(f"{path} is not what `tessera host --found` writes.")

    charter = notice.charters[0]
    lab = lab_of(folders[0].name)
    own = {(folder.name, Identity.load_or_create(folder / folder.name).peer_id): folder for folder in folders}
    if has_cuts(notice):  # the lab's first folder has the keys of its further stages, or gets them
        keys = ((path.parent, folder) for folder in folders for path in folder.glob(f"{lab}-*/ca.pem"))
        own |= {(key.name, Identity.load_or_create(key).peer_id): folder for key, folder in keys}
    listed = [(seat.name, seat.key) for seat in charter.seats if lab_of(seat.name) == lab]
    if not listed:
        raise ConfigError(f"{path} gives {lab} no stage, so it has nothing to approve. {printable(notice.chosen)}")
    trustee = str(member_key(lab).key.public)
    has_other_key = any(key != trustee and key_name(key) == key_name(trustee) for key in charter.trustees)
    if has_other_key or not own.keys() >= set(listed):
        raise ConfigError(f"{path} lists keys for {lab} that are not yours. Send {notice.host} your declaration again.")
    seated = folders[:1] if has_cuts(notice) else [own[one] for one in listed]
    for folder in seated:
        stored = current_notice(folder, authority)
        if stored is None or stored.run == notice.run:
            continue
        if stored.replaces(notice) or standing_of(folder, folder / folder.name, stored).has_history:
            raise ConfigError(f"{lab} is in a later or a running founding of {run_id}, which {path} cannot replace.")
    return notice, seated


def store_founding(folders: Sequence[Path], notice: Notice, signed: bytes) -> None:
    """Keep a founding and its approval in the folders of a lab's boxes. Raises ValueError, OSError."""
    for folder in folders:
        stored = current_notice(folder, (folder / folder.name / "ca.pem").read_bytes())
        with contextlib.ExitStack() as held:
            if stored is None or stored.run != notice.run:  # a job that has heard of it may go on waiting
                held.enter_context(only_join(folder))
                keep_notice(folder, folder / folder.name, notice, signed)
            mark_approved(folder, notice)
        if has_cuts(notice):
            merge_boxes(folder)


def plan_lines(notice: Notice) -> Iterator[str]:
    """Yield who holds which stage of a founding, with which degrees, and what that gains."""
    assert notice.labs is not None
    if notice.labs.cuts:
        yield from (*cut_lines(notice.labs.cuts), *filter(None, [notice.chosen]), *notice.labs.gain)
        return
    layers = notice.settings.get("layout.layers_per_stage", [])
    for founder in sorted(notice.founders, key=lambda one: one.stage):
        seat = notice.labs.seats[founder.name]
        blocks = f", with {layers[founder.stage]} of {sum(layers)} layers" if founder.stage < len(layers) else ""
        devices = f"{seat.cards} {'GPU' if seat.on_gpu else 'processor rank'}{'s' if seat.cards > 1 else ''}"
        degrees = degrees_text(seat.degrees)
        yield f"{founder.name} holds stage {founder.stage}{blocks}, on {devices}{': ' if degrees else '.'}{degrees}"
    if notice.chosen:
        yield notice.chosen
    yield from notice.labs.gain


def job_lines(notice: Notice, lab: str, action: str) -> Iterator[str]:
    """Yield the commands that submit a lab's job. With cuts, that has all which any cut needs."""
    assert notice.labs is not None
    cuts = notice.labs.nodes_of(lab)
    gpus_by_cut = [sorted((seat.cards if seat.on_gpu else 0 for seat in seats), reverse=True) for seats in cuts]
    gpus = [max(counts) for counts in zip_longest(*gpus_by_cut, fillvalue=0)]  # of each node, the largest first
    words = ["sbatch"]
    if len(gpus) > 1:
        words.append(f"--nodes={len(gpus)}")
    if gpus[0] > gpus[-1] > 0:  # the smaller node could not give what the larger one needs
        words.append(f"--gpus={sum(gpus)}")
    elif gpus[0]:
        words.append(f"--gpus-per-node={gpus[0]}")
    # Slurm asks the same number of each node. Where the line is silent, the script's own requests suit one GPU.
    if declared := [seat.cores for seats in cuts for seat in seats if seat.cores]:
        words.append(f"--cpus-per-task={min(declared)}")
    elif gpus[0] > 1:
        words.append(f"--cpus-per-task={CORES_A_CARD * gpus[0]}")
    if gpus[0] > 1:
        words.append("--mem=0")
    if (notice_s := job_notice_s(notice)) > SHIPPED_NOTICE_S:
        words.append(f"--signal=B:USR1@{notice_s}")  # the others go on from the checkpoint that this time allows
    if not Path(SCRIPT).exists():
        yield "tessera init"
    yield " ".join([*words, SCRIPT, action])
