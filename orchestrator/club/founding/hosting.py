"""The host's two commands before the first job: it invites the labs, and cuts the stages to their declarations."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from rich.console import Console

from actors.participant.storage.state_dir import NOTICE, joined_folder
from actors.transport.security.credentials import RunCrypto
from checkpoint.format.hashing import digest
from checkpoint.format.seal import OWNER
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.backup import remember_command
from orchestrator.club.folder.further_boxes import merge_boxes
from orchestrator.club.folder.host_record import DECLARED, Training
from orchestrator.club.folder.lab_seats import chosen_degrees
from orchestrator.club.folder.remembered import OF_A_LAB, remember_files
from orchestrator.club.folder.settings import asked_settings, check_new_store, with_own_store
from orchestrator.club.folder.state_disk import place_state
from orchestrator.club.folder.stored_state import StoredState, keep_notice, mark_given_up, standing_of
from orchestrator.club.formats.approval import approval_lines, terms_of
from orchestrator.club.formats.notice import Application, Notice
from orchestrator.club.founding.corpus import check_present
from orchestrator.club.founding.declarations import (
    Declaration,
    Lab,
    lab_named,
    lab_of,
    own_declaration,
    read_labs,
    read_mailed,
    write_for_mail,
)
from orchestrator.club.founding.joining import job_lines, plan_lines, prepare_box, store_founding
from orchestrator.club.founding.majorities import found_with_cuts, lacking_for_cuts, second_identity
from orchestrator.club.host import HostOptions, wish_of
from orchestrator.club.host_drafts import RunDrafter
from orchestrator.club.life.goals import Refusal, first_goal
from orchestrator.club.log.head import current_notice
from orchestrator.club.network.port import relay_line
from orchestrator.club.switching.cuts import has_cuts
from orchestrator.club.system import SYSTEM, System
from orchestrator.club.tickets import hosted_ticket
from orchestrator.config.loading import chosen_values
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.planning.declared import declared_offers
from orchestrator.planning.offers import Shortfall
from orchestrator.run.local.join_lock import only_join
from orchestrator.telemetry.incidents.incident import names
from orchestrator.tickets.people import checked_person, person_group
from orchestrator.tickets.ticket import Ticket
from orchestrator.trustees.key_folder import KeyFolder
from sharding.plan.splits import Degrees, as_stored

INVITED = "invited.txt"
"""The file in the folder `DECLARED` that has the name of each lab on a line, the host's first."""
OWN_CORPUS = "To name its own copy of the corpus, a lab adds data.source= and the path of that copy to this command."
TICKET_S = 90 * 86400
"""The time that a lab has to declare itself."""


def invite_labs(
    config: RunConfig,
    training: Training,
    options: HostOptions,
    given: frozenset[str],
    sites: str,
    out: Path,
    console: Console,
    system: System = SYSTEM,
    now: Callable[[], float] = time.time,
) -> list[Path]:
    """Declare the host's own lab, and return the files with the others' tickets. Raises ValueError, OSError.

    It can be repeated until the first step. The labs' declarations stay.

    Args:
        config: with the defaults of a host. Its jobs remember it.
        training: as `training_of` has returned it.
        options: of the command.
        given: the keys of the settings that the user has set.
        sites: the path of a participants file with all labs.
        out: the folder for the files.
        console: for the person.
        system: of this machine.
        now: returns the Unix time.
    """
    say = console.print
    labs = read_labs(sites)
    check_names(labs, sites)
    if all(lab.site.name.lower() != training.name.lower() for lab in labs):
        listed = ", ".join(lab.site.name for lab in labs)
        raise ConfigError(f"Give your own lab as --name. The sites of {sites} are {listed}.")
    own = lab_named(labs, training.name, sites)
    others = [lab for lab in labs if lab.site.name.lower() != training.name.lower()]
    if not training.address:
        raise ConfigError("Jobs run on changing nodes, so the labs need a fixed address. Name a --relay.")
    check_present(config.data)
    use_by = round(now() + TICKET_S)
    written = []
    with only_join(training.folder):
        _checked_standing(config, training)
        training = _remembered(config, training, options, given, system)
        own_settings = chosen_values(config, given)
        of_lab = [f"{key}={json.dumps(value)}" for key, value in own_settings.items() if key.startswith(OF_A_LAB)]
        further = lab_tickets(training, own, use_by, config)
        identities = [training.identity(), *(prepare_box(ticket, of_lab) for ticket in further[: len(own.boxes) - 1])]
        identities += (second_identity(training.folder, ticket) for ticket in further[len(own.boxes) - 1 :])
        trustee = str(KeyFolder.load_or_create(OWNER).key.public)
        (training.folder / DECLARED).mkdir(exist_ok=True)
        declaration = own.declaration(training.run_id, identities, trustee, Degrees.of(config.local), given)
        for place in (stored_declaration(training, training.name), own_declaration(training.folder)):
            write_for_mail(place, declaration.signed(identities[0]))

        for lab in others:
            tickets = [ticket.encode() for ticket in lab_tickets(training, lab, use_by, config)]
            written.append(out / f"{lab.site.name}.tickets")
            with atomic_write(written[-1]) as file:
                file.write("".join(f"{ticket}\n" for ticket in tickets).encode())
        with atomic_write(training.folder / DECLARED / INVITED) as file:
            file.write("\n".join(lab.site.name for lab in (own, *others)).encode())
    listed_labs = [lab.site.name for lab in labs]
    if config.layout.majority_cuts and (
        lack := lacking_for_cuts(with_own_store(config, training.folder), training, listed_labs)
    ):
        say(f"Warning: layout.majority_cuts needs {lack}. Otherwise add layout.majority_cuts=false to this command.")
    say(f"Send each lab its own file, like a password: {', '.join(map(str, written))}. It then runs, for example:")
    say(f"tessera join --ticket-file {written[0].name} --sites {shlex.quote(Path(sites).name)}")
    say(OWN_CORPUS)
    for relay in training.relays:
        command = relay_line(training.identity(), relay)
        say(f"Before the first job, start this at {relay}, and keep it running:\n{command}")
    return written


def check_names(labs: Sequence[Lab], path: str) -> None:
    """Raise ConfigError unless the sites of a participants file can be the labs of a club."""
    if len(labs) < 2:
        raise ConfigError(f"{path} has one site, but the host's file has to list all labs.")
    if len({person_group(lab.site.name) for lab in labs}) < len(labs):
        raise ConfigError(f"{path}: two sites have almost the same name. Give each its own.")
    for lab in labs:
        name = lab.site.name
        try:
            checked_person(name)
        except ConfigError as error:
            raise ConfigError(f"{path}: the site's name{str(error).removeprefix('--name')}") from None
        if lab_of(name) != name:
            raise ConfigError(
                f"{path}: {name} would name a further node of {lab_of(name)}. List each lab under a name of its own, "
                "without `count`."
            )


def lab_tickets(training: Training, lab: Lab, use_by: int, config: RunConfig) -> list[Ticket]:
    """Return a ticket for each participant of a lab but the host's own. New names are noted as invited."""
    count = 2 if config.layout.majority_cuts and len(lab.boxes) == 1 else len(lab.boxes)  # a box may have two stages
    person = training.person_of(lab.site.name)
    known = [name for name in (training.name, *training.invited()) if lab_of(name) == person]
    known.sort(key=lambda name: (len(name), name))
    while len(known) < count:
        known.append(training.invite(person))
    guests = [name for name in known[:count] if name != training.name]
    return [hosted_ticket(training, name, use_by, person_group(person)) for name in guests]


def stored_declaration(training: Training, lab: str) -> Path:
    """Return where the host keeps the declaration of a lab."""
    return training.folder / DECLARED / f"{person_group(lab)}.json"


def _checked_standing(config: RunConfig, training: Training) -> StoredState:
    """Return what the host's folder says. Raises ConfigError if the club cannot be founded any more."""
    folder = training.folder
    standing = standing_of(folder, folder / training.name, current_notice(folder, training.owner().ca_pem))
    if standing.has_history:
        raise ConfigError(
            f"The training of {training.run_id} has begun, so its founders and stages stay. `tessera ticket` invites a "
            "further machine, and another run_id founds a new club."
        )
    check_new_store(with_own_store(config, folder))
    return standing


def _remembered(
    config: RunConfig, training: Training, options: HostOptions, given: frozenset[str], system: System
) -> Training:
    """Store what later commands and jobs begin with, and return the training with its address."""
    training = replace(training, contacts=(system.fixed_address(training),), asked=asked_settings(config))
    training.identity()
    training.save()
    remember_command(training.folder, ["host"], chosen_values(config, given))
    if options.from_files is not None:
        remember_files(training.folder, options.from_files)
    return training


def found_club(
    config: RunConfig,
    training: Training,
    options: HostOptions,
    given: frozenset[str],
    declarations: Sequence[Path],
    out: Path,
    console: Console,
    system: System = SYSTEM,
) -> Path | None:
    """Keep declarations. Once all labs have one, cut the stages, and return the file that they have to approve.

    While settings, data and declarations stay the same, so does the founding. The arguments are as for `invite_labs`.
    Raises ValueError and OSError, also if the model does not fit the labs.
    """
    say = console.print
    if not (training.folder / DECLARED / INVITED).exists():
        raise ConfigError(f"No lab is invited to {training.run_id} yet. Begin with `tessera host --sites`.")
    with only_join(training.folder):
        place_state(training.folder, config.limits.state_dir)
        standing = _checked_standing(config, training)
        invited = (training.folder / DECLARED / INVITED).read_text().split()
        for declaration, signed in [checked_declaration(training, invited, path) for path in declarations]:
            write_for_mail(stored_declaration(training, declaration.site.name), signed)
        training = _remembered(config, training, options, given, system)
        if missing := [lab for lab in invited if not stored_declaration(training, lab).exists()]:
            say(f"The club waits for {names(missing)}. When a declaration has come, run:")
            say(f"tessera host --found {' '.join(f'{lab}.declaration' for lab in missing)}")
            return None
        declared = [checked_declaration(training, invited, stored_declaration(training, lab))[0] for lab in invited]
        declared[0] = replace(declared[0], degrees=Degrees.of(config.local), chosen=chosen_degrees(given))
        notice = _founding(config, training, options, given, declared, standing, console, system)
        signed = (training.folder / NOTICE).read_bytes()
        boxes = [one.name for one in notice.founders if lab_of(one.name) == training.name]
        if has_cuts(notice):
            merge_boxes(training.folder)
        else:
            further = [joined_folder(training.run_id, name) for name in boxes if name != training.name]
            if not all(map(Path.exists, further)):  # an earlier founding had cuts
                raise ConfigError("Repeat `tessera host --sites` with these settings, and then this command.")
            store_founding(further, notice, signed)
    path = out / f"{training.run_id}.founding"
    write_for_mail(path, signed)
    for line in (*plan_lines(notice), *approval_lines(notice)):
        say(line)
    if standing.notice is not None and standing.charters and terms_of(standing.notice) == terms_of(notice):
        say("All of this is as before, so a lab that has approved it has nothing to do.")
    elif standing.charters:
        say("This founding replaces the earlier one, so each lab has to approve again.")
    say(f"Send {path} to the other labs, which run `tessera join --approve {path.name}`. Submit your job on any day:")
    for line in job_lines(notice, training.name, "host"):
        say(line)
    return path


def checked_declaration(training: Training, invited: Sequence[str], path: Path) -> tuple[Declaration, bytes]:
    """Return the declaration in a file, also as its lab has signed it."""
    signed = read_mailed(path)
    try:
        declaration = Declaration.parse(signed)
    except ValueError:
        raise ConfigError(
            f"{path} is not as `tessera join --sites` of this version writes it. Ask for it again, as an attachment."
        ) from None
    lab = declaration.site.name
    # A lab's further keys have no seat until a cut needs them, and may have a former host's certificate.
    crypto = RunCrypto(training.identity(), training.run_id, [key.peer_id for key in declaration.participants[1:]])
    if declaration.run_id != training.run_id or not declaration.is_certified(crypto):
        raise ConfigError(f"{path} was not made with the tickets of this club. Send its lab the right ones.")
    if person_group(lab) not in map(person_group, invited):
        raise ConfigError(f"{path} is from {lab}, which the last file of --sites does not list.")
    stored = stored_declaration(training, lab)
    if person_group(lab) == person_group(training.name) and path != stored and (stored.parent / INVITED).exists():
        raise ConfigError(f"{path} is from your own lab, which `tessera host --sites` declares.")
    if revoked := [box.name for box in declaration.boxes if box.name in training.revoked()]:
        raise ConfigError(f"The ticket of {names(revoked)} was taken back. Repeat --sites, with or without {lab}.")
    return declaration, signed


def _as_hashed(lab: Declaration) -> dict[str, Any]:
    """Leave out the later fields that are not set, so that a founding stored without them keeps its hash."""
    later = ("second", "cores")
    return asdict(lab, dict_factory=lambda items: as_stored(item for item in items if item[1] or item[0] not in later))


def _founding(
    config: RunConfig,
    training: Training,
    options: HostOptions,
    given: frozenset[str],
    declared: Sequence[Declaration],
    standing: StoredState,
    console: Console,
    system: System,
) -> Notice:
    """Return the stored notice for these declarations, after making it if something has changed."""
    wish = wish_of(config, replace(options, name=training.name))
    inputs = [wish.settings, wish.text, training.meeting_places, [_as_hashed(lab) for lab in declared]]
    own_settings = chosen_values(config, given)
    inputs_hash = digest(json.dumps([*inputs, own_settings], sort_keys=True).encode())[:16]
    stored = standing.notice
    if stored is not None and stored.labs and stored.labs.declared == inputs_hash and not standing.is_given_up:
        return stored
    goal = first_goal(stored, wish)
    if isinstance(goal, Refusal):
        raise ConfigError(goal.reason)
    if stored is not None:  # the draft replaces its tokens, and may then fail
        mark_given_up(training.folder, stored)

    drafter = RunDrafter(with_own_store(config, training.folder), given, own_settings, training.asked, console, system)
    gathering = drafter.gathering_for(training, goal)
    present = {}
    for lab in declared:
        machines = {box.name: box.machine for box in lab.boxes}
        offers = declared_offers(gathering.config, given, lab.site, machines, lab.degrees, lab.chosen)
        for box, offer in zip(lab.boxes, offers, strict=True):
            application = Application(box.credential, lab.trustee, offer)
            present[box.peer_id] = application.named(box.name, person_group(lab.site.name))
    if config.layout.majority_cuts:
        notice = found_with_cuts(gathering, present, declared)
    else:
        notice = gathering.start(present, 0)
    if isinstance(notice, Shortfall):
        raise ConfigError(f"The model does not fit the machines that the labs have declared. {notice.sentence}")
    assert notice.labs is not None
    notice = replace(notice, labs=replace(notice.labs, declared=inputs_hash))
    keep_notice(training.folder, training.folder / training.name, notice, notice.signed(training.owner()))
    return notice
