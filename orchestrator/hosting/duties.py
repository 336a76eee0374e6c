"""What a member's command does for her club beside its run.

It asks her for consent, deals keys to new trustees, and lets her participant fetch the text that she is to keep.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from actors.limits.config import LimitsConfig
from actors.transport.security.identity import Identity
from checkpoint.admissions import APPLICANT, APPROVAL
from checkpoint.format.names import CheckpointId
from checkpoint.sealing import mailbox
from checkpoint.sealing.charter import CHARTER, CONSENT, Charter, post_charters
from checkpoint.storage.bundles import keep_only
from checkpoint.storage.store import Store
from orchestrator.hosting.folder.club_folder import ClubFolder
from orchestrator.hosting.folder.start import printable
from orchestrator.hosting.formats.charters import change_lines
from orchestrator.hosting.formats.notice import Notice
from orchestrator.hosting.formats.versions import pinned_checkpoints
from orchestrator.hosting.people.governance import Governance
from orchestrator.hosting.versions.contributions import OFFER, VERDICT, Contributions, State
from orchestrator.hosting.versions.shared_text import has_room, tokens_of, unpack_tokens
from orchestrator.hosting.versions.version_data import DATA
from orchestrator.trustee.dealer import Dealer

log = logging.getLogger("tessera.hosting")

# The time between two looks into the store. Each request to a bucket costs money.
LOOK_S = 2.0
BUCKET_LOOK_S = 30.0


class Duties:
    """`look` raises ValueError and OSError, and the next call tries again.

    Args:
        club: with the notice of the run that is under way.
        say: tells the person.
        limits: of this machine.
    """

    def __init__(self, club: ClubFolder, say: Callable[[str], None], limits: LimitsConfig | None = None) -> None:
        self._club = club
        self._say = say
        self._store = Store.open(club.url)
        identity = Identity.load_or_create(club.folder / club.folder.name)
        pinned = {id for one in pinned_checkpoints(club.notice.versions) if (id := CheckpointId.parse(one))}
        self._dealer = Dealer(self._store, identity.peer_id, identity.sign, pinned, say)
        self._charters: tuple[Charter, ...] = club.notice.charters
        self._listed: list[str] | None = None
        self._asked: set[str] = set()
        self._keeps_text = bool(club.notice.settings.get("checkpoint.keepers"))
        self._tokens = tokens_of(club.notice)
        if self._tokens is not None and not has_room(self._tokens, self._store, limits.disk_gb if limits else 0):
            say(f"This machine has no room for the training's tokens, which take {self._tokens.size / 1e6:,.0f} MB.")
            self._tokens = None
        self._states: dict[str, State] | None = None

    def look(self) -> None:
        """Do what the files in the store ask for."""
        folder = mailbox.run_folder(self._club.notice.run_id)
        kinds = tuple(f"{folder}/{kind}" for kind in (CHARTER, CONSENT, APPLICANT, APPROVAL, OFFER, VERDICT))
        listed = [one for one in mailbox.listed(self._store, folder) if one.startswith(kinds)]
        if listed != self._listed:
            if self._listed is None and len(self._charters) > 1:  # a trustee finds the chain of a checkpoint there
                post_charters(self._store, self._charters)
            self._read_rules(Governance(self._club))
            if self._keeps_text:
                self._read_contributions(Contributions(self._club))
            self._listed = listed
        if self._keeps_text and not (self._club.folder / DATA / f"v{self._club.notice.versions[-1].number}").is_dir():
            unpack_tokens(self._tokens, self._store, self._club.folder)
        self._dealer.work(self._charters[-1])

    def _read_contributions(self, known: Contributions) -> None:
        keep_only(self._store, [*known.kept(), *filter(None, [self._tokens])])
        for one in known.all():
            is_news = self._states is None or self._states.get(one.code) is not one.state
            if is_news and known.is_host and one.state is State.WAITING:
                self._say(printable(f"{one.person} offers {one.file}. `tessera contribute` shows it."))
            elif is_news and self._states is not None and one.is_own and one.state in (State.ACCEPTED, State.DECLINED):
                self._say(printable(f"{known.charter.host} has {one.state} {one.file}."))
        self._states = {one.code: one.state for one in known.all()}

    def _read_rules(self, rules: Governance) -> None:
        for number in range(len(self._charters), len(rules.charters)):
            lines = change_lines(rules.charters[:number], rules.charters[number])
            self._say(printable(f"The trustees have agreed. {' '.join(lines)}"))
        self._charters = rules.charters
        for question in rules.questions():
            if (asked := question.code + question.lines[0]) not in self._asked:
                self._asked.add(asked)
                self._say(
                    printable(f"{question.lines[0]} `tessera trustee approve` shows it, and asks for your consent.")
                )


@contextlib.contextmanager
def doing_duties(folder: Path, notice: Notice, say: Callable[[str], None], limits: LimitsConfig) -> Iterator[None]:
    """Do a member's duties in the background while the block runs her participant."""
    club = ClubFolder(folder, notice)
    has_ended = threading.Event()

    def work() -> None:
        duties: Duties | None = None
        problem = ""
        while not has_ended.wait(LOOK_S if notice.settings.get("checkpoint.keepers") else BUCKET_LOOK_S):
            try:
                duties = duties or Duties(club, say, limits)
                duties.look()
            except (OSError, ValueError) as error:
                if str(error) != problem:
                    log.warning("The club's requests cannot be read now: %s", error)
                problem = str(error)

    threading.Thread(target=work, name="duties", daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
