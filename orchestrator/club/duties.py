"""What a member's command does for its club for as long as it runs, with or without a run.

It carries the mail, follows and orders the log, tells its person what waits for her, deals keys to new trustees, and
keeps the files that the club has accepted.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path

from rich import filesize

from actors.club.agreed_file import note_requested
from actors.limits.config import LimitsConfig
from actors.participant.storage.state_dir import NOTICE, mail_folder
from actors.transport.security.identity import Identity
from checkpoint import mailbox
from checkpoint.format.errors import StoreError
from checkpoint.format.holdings import Holdings
from checkpoint.format.names import CheckpointId
from checkpoint.sealing.admissions import stored_applicants
from checkpoint.storage.bundles import Bundle, keep_only
from checkpoint.storage.holding_marks import marked_holdings, stored_marks
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.first_entry import EarlierClub
from orchestrator.club.folder.host_record import REVOKED
from orchestrator.club.folder.settings import kept_url
from orchestrator.club.folder.start import printable
from orchestrator.club.folder.stored_state import RESTORED, newest_timeline, standing_of
from orchestrator.club.folder.version_results import delete_rival_manifests
from orchestrator.club.folder.wanted_scores import WantedScores
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import pinned_checkpoints
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.head import stored_head
from orchestrator.club.log.ordering import Ordering
from orchestrator.club.log.run_rules import commits_to_return_to
from orchestrator.club.log.state import ClubState
from orchestrator.club.network.asking import NETWORK, Network
from orchestrator.club.network.mail import Courier, exchange_with_bucket
from orchestrator.club.people.news import News
from orchestrator.club.people.routine import sign_routine
from orchestrator.club.trustees.dealer import Dealer
from orchestrator.club.versions.contributions import Contributions
from orchestrator.club.versions.room import delete_forgotten
from orchestrator.club.versions.shared_text import DISK_SHARE, has_room, tokens_of, unpack_tokens
from orchestrator.club.versions.version_data import DATA
from orchestrator.club.versions.withdrawn import erase_withdrawn
from orchestrator.run.doctor.greeting import Greeter
from orchestrator.tickets.joining.clock import CLOCK, Clock
from orchestrator.trustees.key_folder import local_keys
from orchestrator.trustees.rules import Policy
from orchestrator.trustees.service import Trustee
from orchestrator.trustees.stored_runs import StoredRuns

# The time between two looks into the store. Each request to a bucket costs money.
LOOK_S = 2.0
BUCKET_LOOK_S = 30.0

TICK_S = 1.0
"""The time between two looks at the log, whose files are on this machine."""
IDLE_S = 15.0
"""The time between two rounds of the courier while a run is under way and no entry is."""
BUSY_S = 30.0
"""For this long after the last news, an entry that is under way gets a round with each look."""
WHOLE_S = 3.0
"""Without a run, the time between two rounds with all files."""
NO_RUN = "none"
"""The `Policy.config_hash` between runs, when a trustee serves only dealers; the driver of a run
serves its participants."""


class Duties:
    """The background work of a member's command: mail, the log, keys for new trustees, and the accepted files.

    The commands of host and guest each make one. They call `look` about every second, from one thread at a time, both
    while they wait and while their participant runs. Without that, a trustee's key does not vote, and the club may lack
    the quorum for any change.

    Each look starts from what is on the disk, so one that is left out or interrupted loses nothing. It may block on the
    network. It raises ValueError and OSError, and the next look tries again.

    Args:
        club: the member's folder, which need not have a run yet.
        say: tells the person.
        limits: this machine's limits, of which that on the disk counts here.
        clock: gives the time.
        network: reaches the other members.
    """

    def __init__(
        self,
        club: ClubFolder | Path,
        say: Callable[[str], None],
        limits: LimitsConfig | None = None,
        clock: Clock = CLOCK,
        network: Network = NETWORK,
    ) -> None:
        folder = self._folder = club if isinstance(club, Path) else club.folder
        self._say: Callable[[str], None] = lambda line: say(printable(line))
        self._quota_gb = limits.disk_gb if limits else 0
        self._now = clock.monotonic
        self._identity = Identity.load_or_create(folder / folder.name)
        self._ordering = Ordering(folder, clock.monotonic)
        self.courier = Courier(
            folder, Greeter(self._identity, folder.parent.name, folder.name), network, clock.monotonic
        )
        self._news = News(self._say)
        self._earlier: tuple[object, EarlierClub] | None = None
        self._dealer: tuple[object, list[Dealer]] | None = None
        self._trustees: tuple[object, list[Trustee]] | None = None
        self._read: object = None
        """What the store and the log had when the rules were last read."""
        self._carried: object = None
        """What the log had at the last round of the courier."""
        self._news_at = -math.inf
        self._due_at = dict.fromkeys(("courier", "whole", "store"), -math.inf)
        self._lacks_room = False
        self._cannot_delete = False
        self._first_entry: int | None = None
        self.offered: list[Bundle] = []
        """The tokens of the version that the host gathers people for. The log does not have them yet."""
        self.needed: set[CheckpointId] = set()
        """Further checkpoints whose small files the courier copies, besides the versions and the newest two."""

    @property
    def entry(self) -> int:
        """The last one of the log that this member has."""
        head = stored_head(self._folder)
        return head.state.entry if head else 0

    @property
    def folders(self) -> list[Path]:
        """Those in which a new file may give `look` something to do."""
        mail = mail_folder(self._folder)
        return [
            self._folder,
            mail / mailbox.LOG,
            mail / mailbox.REQUESTS,
            mail / mailbox.run_folder(self._folder.parent.name),
        ]

    def look(self, addresses: Sequence[str] = (), *, has_run: bool = False, is_paced: bool = False) -> None:
        """Do all that is due. Raises ValueError and OSError, and the next call tries again.

        Args:
            addresses: at which other members may listen.
            has_run: whether this machine's participant runs, which then copies all files but those of the log.
            is_paced: whether the caller looks every second, so that costly work is left out most of the time.
        """
        club = ClubFolder.at(self._folder)
        state = self._order(club)
        for _ in range(3):  # an answer to what has just come goes back at once
            if not self._carry(club, state, addresses, has_run=has_run):
                break
            club = ClubFolder.at(self._folder)
            state = self._order(club)
        club = ClubFolder.at(self._folder) if state is not None and state.entry else club
        if club is None or state is None:
            return
        self._first_entry = state.entry if self._first_entry is None else self._first_entry
        if self.courier.has_visited or state.entry > self._first_entry:  # a host may only be called
            (self._folder / RESTORED).unlink(missing_ok=True)
        is_kept = bool(club.notice.settings.get("checkpoint.keepers"))
        if is_kept:
            kept_url(self._folder)
        is_store_due = self._is_due("store", LOOK_S if is_kept else BUCKET_LOOK_S) or not is_paced
        if is_store_due:
            store = Store.open(club.url)
            if not is_kept:
                exchange_with_bucket(self._folder, store, state.entry)
            self._follow_rules(club, state, store)
            self._keep_and_deal(club, state, store, has_run=has_run)

    def exchange(self, addresses: Sequence[str]) -> None:
        """Only exchange the log's mail and follow the log, for a short command while no other one runs."""
        for _ in range(3):
            club = ClubFolder.at(self._folder)
            state = self._order(club)
            if club is not None and state is not None and not club.notice.settings.get("checkpoint.keepers"):
                exchange_with_bucket(self._folder, Store.open(club.url), state.entry)
            if not self.courier.round(addresses):
                break
        self._order(ClubFolder.at(self._folder))

    def _is_due(self, what: str, every_s: float) -> bool:
        if (now := self._now()) < self._due_at[what]:
            return False
        self._due_at[what] = now + every_s
        return True

    def _carry(
        self, club: ClubFolder | None, state: ClubState | None, addresses: Sequence[str], *, has_run: bool
    ) -> bool:
        """Make a round of the courier if one is due, and return whether it has moved anything."""
        mail = state.entry if state else 0, len(self._ordering.messages)
        is_new = mail != self._carried
        self._carried = mail
        self._news_at = self._now() if is_new else self._news_at
        is_busy = self._ordering.is_busy and self._now() < self._news_at + BUSY_S
        if not addresses or (has_run and not (is_new or is_busy or self._is_due("courier", IDLE_S))):
            return False
        is_kept = club is not None and club.notice.settings.get("checkpoint.keepers")
        if club is not None and is_kept and not has_run and self._is_due("whole", WHOLE_S):
            return self.courier.round(addresses, _pinned(club.notice) | self.needed)
        return self.courier.round(addresses)

    def carry_all(self, addresses: Sequence[str]) -> None:
        """Let the next look exchange all files, so that a host has them before this machine applies."""
        self._due_at["whole"] = -math.inf
        self.look(addresses, is_paced=True)

    def _order(self, club: ClubFolder | None) -> ClubState | None:
        def earlier() -> ClubState | None:
            found = None if club is None else self._before_log(club)
            return None if found is None else found.state

        @cache
        def held() -> Holdings:
            return Holdings() if club is None else marked_holdings(Store.open(club.url))

        def machines() -> list[str]:
            applicants = [] if club is None else stored_applicants(Store.open(club.url), club.notice.run_id)
            return [one.key for one in applicants] + [one.key for one in held().entries]

        return self._ordering.look(earlier, machines, held)

    def _before_log(self, club: ClubFolder) -> EarlierClub | None:
        """Return the club that this member is bound to, while it has no log. That is from its first decision on."""
        folder = self._folder
        notice = club.notice
        if not (
            notice.founders and notice.version == 1 and standing_of(folder, folder / folder.name, notice).has_history
        ):
            return None
        store = Store.open(club.url)
        is_due = (
            self._earlier is None or notice.settings.get("checkpoint.keepers") or self._now() >= self._due_at["store"]
        )
        if is_due:
            files = (
                (folder / NOTICE).read_bytes(),
                mailbox.listed(store, mailbox.run_folder(notice.run_id)),
                stored_marks(store),
            )
            if self._earlier is None or self._earlier[0] != files:
                self._earlier = files, EarlierClub(folder, notice, store)
        return self._earlier and self._earlier[1]

    def _follow_rules(self, club: ClubFolder, state: ClubState, store: Store) -> None:
        """Sign what needs no person, and tell her the rest, whenever something has changed."""
        applicants_and_views = mailbox.listed(store, mailbox.run_folder(club.notice.run_id))
        revoked = sorted(path.name for path in (self._folder / REVOKED).glob("*"))
        read = (
            state,
            list(self._ordering.messages),
            applicants_and_views,
            stored_marks(store),
            revoked,
            newest_timeline(self._folder),
            WantedScores.read(self._folder),
        )
        if read == self._read and not self._ordering.is_busy:
            return
        earlier = None if state.entry else self._before_log(club)
        sign_routine(club, ClubLog(self._folder, state, self._ordering.messages), store, earlier)
        if read != self._read:
            club_log = ClubLog(self._folder, club.state())
            self._news.tell(club, club_log)
            if club.notice.settings.get("checkpoint.keepers"):
                self._keep_files(club, club_log, store)
            elif club.notice.host == self._folder.name:  # the guests' access key may not delete
                self._forget_in_bucket(club.notice, store)
        self._read = read
        # An approved request counts too: it may wait long for a quorum that puts it into the log.
        log = ClubLog(self._folder, state, self._ordering.messages)
        asked = (request.intention for request in log.requests() if log.is_open(request))
        note_requested(self._folder, commits_to_return_to(state, asked))

    def _forget_in_bucket(self, notice: Notice, store: Store) -> None:
        """A failure is told once. The next change in the club, or the next start, tries again."""
        try:
            delete_forgotten(store, notice)
        except StoreError as error:
            if not self._cannot_delete:
                self._say(f"The weights of a forgotten version are still in the club's store: {error}")
            self._cannot_delete = True

    def _keep_files(self, club: ClubFolder, club_log: ClubLog, store: Store) -> None:
        tokens = tokens_of(club.notice)
        if tokens is not None and not has_room(tokens, store, self._quota_gb):
            if not self._lacks_room:
                self._say(
                    f"This machine has no room for the training's tokens, which take {filesize.decimal(tokens.size)}."
                )
            self._lacks_room = True
            tokens = None
        room = DISK_SHARE * min(store.free_bytes() or 0, self._quota_gb * 1e9 or math.inf)
        known = Contributions(club, club_log)
        erase_withdrawn(club, known)
        keep_only(store, [*known.kept(room), *filter(None, [tokens, *self.offered])])
        delete_forgotten(store, club.notice)
        delete_rival_manifests(store, club_log.state.versions if club_log.state.entry else ())

    def _keep_and_deal(self, club: ClubFolder, state: ClubState, store: Store, *, has_run: bool) -> None:
        notice = club.notice
        has_own = (self._folder / DATA / f"v{notice.versions[-1].number}").is_dir()
        if notice.settings.get("checkpoint.keepers") and not has_own:
            unpack_tokens(None if self._lacks_room else tokens_of(notice), store, self._folder)
        if not state.charter.number:
            return
        # Half of their lifetime after its requests were made, a dealer begins again.
        begun = state.entry - state.entry % (mailbox.LIFETIME // 2)
        pinned = _pinned(notice)
        if self._dealer is None or self._dealer[0] != (begun, pinned):
            prefix = mailbox.until(begun + mailbox.LIFETIME)
            # A lab with a cut for each majority has a second key, which has other layers.
            further = (Identity.load_or_create(path.parent) for path in self._folder.glob("*-2/cert.pem"))
            identities = {one.peer_id: one for one in (self._identity, *further)}
            dealers = [Dealer(store, peer, one.sign, pinned, self._say, prefix) for peer, one in identities.items()]
            self._dealer = (begun, pinned), dealers
        for dealer in self._dealer[1]:
            dealer.work(state.charter)
        if not has_run:
            if self._trustees is None or self._trustees[0] != state.charter:
                policy = Policy(frozenset(), config_hash=NO_RUN)
                keys = (
                    one
                    for one in local_keys(self._folder)
                    if any(one.key.public in x.trustee_keys for x in state.charters)
                )
                runs = StoredRuns(store)
                self._trustees = (
                    state.charter,
                    [Trustee(one, runs, policy, lambda line: None, self._say) for one in keys],
                )
            for trustee in self._trustees[1]:
                trustee.answer_all()


def _pinned(notice: Notice) -> set[CheckpointId]:
    return {id for one in pinned_checkpoints(notice.versions) if (id := CheckpointId.parse(one))}
