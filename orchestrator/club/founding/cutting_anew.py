"""`tessera host --cut-anew`: the host asks the trustees to go on with the labs of a participants file.

A new lab declares itself as for a founding. It approves a file with the log's newest state and the request.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import DECLARED, Training
from orchestrator.club.folder.settings import as_noticed
from orchestrator.club.folder.stored_state import standing_of
from orchestrator.club.formats.labs import SignedCut
from orchestrator.club.founding.declarations import (
    Declaration,
    Lab,
    lab_of,
    own_declaration,
    read_labs,
    write_for_mail,
)
from orchestrator.club.founding.hosting import (
    OWN_CORPUS,
    TICKET_S,
    check_names,
    checked_declaration,
    lab_tickets,
    stored_declaration,
)
from orchestrator.club.founding.majorities import fewest_keepers, lacking_for_cuts, planned_cuts, second_identity
from orchestrator.club.founding.newcomers import invitation
from orchestrator.club.log import changes as log
from orchestrator.club.log.head import stored_head
from orchestrator.club.log.state import ClubState
from orchestrator.club.people.governance import Governance, request_lines
from orchestrator.club.succession import is_succeeded
from orchestrator.club.switching.cut_text import held_layers
from orchestrator.club.switching.cuts import can_load, labs_of
from orchestrator.club.switching.progress import Progress
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.planning.declared import declared_offers
from orchestrator.planning.majority_cuts import share_lines
from orchestrator.telemetry.incidents.incident import all_names
from orchestrator.tickets.people import person_group


@dataclass(frozen=True)
class CuttingAnew:
    """One command of the host. It can be repeated. Its methods raise ValueError and OSError."""

    club: ClubFolder
    training: Training
    config: RunConfig
    """The host's, as its jobs remember it."""
    given: frozenset[str]
    """The keys of the settings that the host has chosen."""
    out: Path
    """The folder for the files that are sent to new labs."""
    say: Callable[[str], None]

    def ask(self, sites: str, declarations: Sequence[Path], limit: float | None, now: float) -> log.Intention | None:
        """Return the request, which now has the host's consent; None if there is nothing to ask for yet.

        Args:
            sites: the path of a participants file with all labs that are to train.
            declarations: of new labs, or of those whose boxes have changed.
            limit: the new `layout.max_model_share`, if it is to rise.
            now: the Unix time.
        """
        state = self._checked_state()
        limit = state.model.limit if limit is None else limit
        if limit < state.model.limit:
            raise ConfigError(f"layout.max_model_share can only rise, since a lab may have held {state.model.limit:g}.")
        config = as_noticed(self.config, state.notice)
        config = replace(config, layout=replace(config.layout, majority_cuts=True, max_model_share=limit))
        labs = self._checked_labs(sites, state)
        if lack := lacking_for_cuts(config, self.training, [lab.site.name for lab in labs]):
            raise ConfigError(f"--cut-anew needs {lack}.")
        listed = [lab.site.name for lab in labs]
        for declaration, signed in [checked_declaration(self.training, listed, path) for path in declarations]:
            write_for_mail(stored_declaration(self.training, declaration.site.name), signed)
            self.say(f"The declaration of {declaration.site.name} is stored.")
        stored = {}
        resized = []
        for lab in labs:
            if not (path := stored_declaration(self.training, lab.site.name)).exists():
                continue
            before = checked_declaration(self.training, listed, path)[0]
            if len(before.boxes) == len(lab.boxes):
                stored[lab.site.name] = before
            elif lab is labs[0]:
                stored[lab.site.name] = self._declare_again(lab, before, config, now)
            else:
                resized.append(lab)
        if missing := [lab for lab in labs if lab.site.name not in stored]:
            seated = {seat.person for seat in state.charter.seats}
            unknown = (lab.site.name for lab in missing if lab not in resized)
            if members := [lab for lab in unknown if person_group(lab) in seated]:
                self.say(f"This host lacks the declarations of {all_names(members)}. Each lab has its own, as in:")
                self.say(str(own_declaration(self.club.folder)))
            new = [lab for lab in missing if lab.site.name not in members]
            self._invite(new, config, sites, round(now + TICKET_S))
            awaited = " ".join(f"{lab.site.name}.declaration" for lab in missing)
            self.say(f"When the declarations have come, repeat this command with: --cut-anew {awaited}")
            return None
        declared = list(stored.values())
        changes = tuple(self._changes(config, declared, state))
        if changes == (state.later_cuts,):
            self.say("The trustees have approved these cuts already.")
            return None
        return self._propose(changes, declared, state)

    def _declare_again(self, lab: Lab, before: Declaration, config: RunConfig, now: float) -> Declaration:
        """Give the host's own lab the nodes that the participants file lists."""
        training = self.training
        further = lab_tickets(training, lab, round(now + TICKET_S), config)
        identities = [training.identity(), *(second_identity(training.folder, ticket) for ticket in further)]
        chosen = [f"local.{name}" for name in before.chosen]
        own = replace(lab, site=replace(lab.site, name=before.site.name))
        declaration = own.declaration(training.run_id, identities, before.trustee, before.degrees, chosen)
        for place in (stored_declaration(training, training.name), own_declaration(training.folder)):
            write_for_mail(place, declaration.signed(identities[0]))
        return declaration

    def _checked_state(self) -> ClubState:
        run_id = self.training.run_id
        head = stored_head(self.club.folder)
        if self.club.notice.labs is None or not (self.club.folder / DECLARED).exists():
            raise ConfigError(f"Only the lab that has founded {run_id} with `tessera host --sites` can cut it anew.")
        if head is None:
            raise ConfigError(f"{run_id} has not trained yet. Leave --cut-anew out, which founds it again.")
        if is_succeeded(self.training):
            raise ConfigError(f"Only the host, {head.state.charter.host}, can ask to cut {run_id} anew.")
        standing = standing_of(self.club.folder, self.club.folder / self.training.name, head.state.notice)
        is_cut_short = standing.has_new_host and not head.state.has_cuts
        if head.state.notice.in_training is None or standing.has_finished or is_cut_short:
            raise ConfigError(f"The training of {run_id} has ended. Cut it anew once `--continue` has begun another.")
        return head.state

    def _checked_labs(self, sites: str, state: ClubState) -> list[Lab]:
        labs = read_labs(sites)
        check_names(labs, sites)
        people = {person_group(lab.site.name): lab.site.name for lab in labs}
        if person_group(self.training.name) not in people:
            raise ConfigError(
                f"{sites} lacks {self.training.name}, which is the host until another lab has run "
                "`tessera host --take-over`."
            )
        if removed := sorted({people[seat.person] for seat in state.charter.removed if seat.person in people}):
            raise ConfigError(f"The trustees have removed {all_names(removed)}, which {sites} still lists.")
        seated = {seat.name for seat in state.charter.seats}
        if unseated := sorted(set(map(lab_of, seated)).intersection(people.values()) - seated):
            raise ConfigError(f"Cuts need a stage on the first machine of each lab, and {unseated[0]} has none there.")
        labs.sort(key=lambda lab: person_group(lab.site.name) != person_group(self.training.name))  # as founders are
        return labs

    def _invite(self, labs: Sequence[Lab], config: RunConfig, sites: str, use_by: int) -> None:
        for lab in labs:
            path = self.out / f"{lab.site.name}.tickets"
            tickets = (replace(ticket, is_late=False) for ticket in lab_tickets(self.training, lab, use_by, config))
            with atomic_write(path) as file:
                file.write("".join(f"{ticket.encode()}\n" for ticket in tickets).encode())
            self.say(f"Unless {lab.site.name} has tickets, send it {path}, like a password, and {sites}. It then runs:")
            self.say(f"tessera join --ticket-file {path.name} --sites {shlex.quote(Path(sites).name)}")
        if labs:
            self.say(OWN_CORPUS)

    def _changes(self, config: RunConfig, declared: Sequence[Declaration], state: ClubState) -> Iterator[log.Change]:
        offers = []
        for lab in declared:
            machines = {box.name: box.machine for box in lab.boxes}
            offers += declared_offers(config, self.given, lab.site, machines, lab.degrees, lab.chosen)
        plan = partial(planned_cuts, config, offers, declared, self.training.owner(), held_layers(state))
        planned, cuts = plan()
        if not cuts:
            reasons = " ".join(share_lines(planned))
            raise ConfigError(f"With the layers that they have had, no cut fits these labs. {reasons}")
        if self._why_unloadable(cuts, state):  # the fastest cuts may have too few of the checkpoint's trustees
            planned, cuts = plan(with_all_labs=True)
        if problem := self._why_unloadable(cuts, state):
            raise ConfigError(problem)
        if planned.without_cut:
            self.say(list(share_lines(planned))[-1])
            if planned.needed_limit is not None:
                self.say("To ask for that instead, repeat this command with that setting.")
        needed = frozenset[str]().union(*map(labs_of, cuts))
        people = {one.name: person_group(lab_of(one.name)) for cut in cuts for one in cut.founders}
        members = {lab_of(seat.name): seat.person for seat in state.charter.seats}
        keepers = fewest_keepers(len(declared))
        yield log.CutAnew(tuple(cuts), people, config.layout.max_model_share, keepers, planned.switch_s)
        for lab in declared:
            if lab.boxes[0].name not in needed:
                self.say(f"{lab.site.name} makes no cut faster, so it gets no stage.")
            elif lab.boxes[0].name not in members:
                yield log.AddTrustee(lab.trustee)
        staying = {person_group(lab.site.name) for lab in declared}
        yield from (log.Remove(name, person) for name, person in members.items() if person not in staying)

    def _why_unloadable(self, cuts: Sequence[SignedCut], state: ClubState) -> str:
        progress = Progress(self.club.folder)
        saved = progress.presence(state.notice, 0.0, is_running=False).checkpoint
        manifest = progress.manifest(saved) if saved else None
        if manifest is None or any(can_load(cut, self.club, manifest, state.charters) for cut in cuts):
            return ""
        return (
            f"None of the new cuts has enough of the labs that hold the checkpoint of step {manifest.id.commit:,}. "
            "Leave out fewer labs at a time, and let the others train until their next checkpoint."
        )

    def _propose(
        self, changes: tuple[log.Change, ...], declared: Sequence[Declaration], state: ClubState
    ) -> log.Intention:
        rules = Governance(self.club)
        proposal = rules.with_changes(*changes)
        intention = rules.intention_of(proposal)
        for earlier in rules.own_requests():
            if earlier != intention and isinstance(earlier.changes[0], log.CutAnew):
                rules.withdraw(earlier)
                self.say(f"Your earlier request {earlier.code} is withdrawn.")
        for line in request_lines(state, intention):
            self.say(line)
        missing = rules.propose(proposal)
        self.say(f"Its code is {intention.code}. It needs {missing} more of the trustees, who run:")
        self.say("tessera trustee approve")
        if new := [lab.site.name for lab in declared if log.AddTrustee(lab.trustee) in changes]:
            path = self.out / f"{self.training.run_id}.founding"
            write_for_mail(path, invitation(self.club.folder, intention))
            self.say(f"Send {path} to {all_names(new)}. A new lab approves it with:")
            self.say(f"tessera join --approve {path.name}")
        return intention
