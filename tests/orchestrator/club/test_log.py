"""The log without disks and sockets: its rules, and its ballots under any order of messages."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from checkpoint.format.holdings import Holding, Holdings
from checkpoint.mailbox import LIFETIME
from checkpoint.sealing.format.charter import Charter, Seat, followed, machine_code
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.storage.bundles import Bundle
from orchestrator.club.formats.versions import Version, VersionState
from orchestrator.club.log import changes as log
from orchestrator.club.log.ballots import Look, Save, Voter, VoterRecord, decision, of_voters
from orchestrator.club.log.changes import ClubFile, Entry, Intention, Model, Signature, Word
from orchestrator.club.log.club_log import Request
from orchestrator.club.log.head import Head
from orchestrator.club.log.messages import NO_BALLOT, Ballot, Promise, Vote
from orchestrator.club.log.ordering import next_entry
from orchestrator.club.log.rules import REFUSED, NotReadyError, fold, with_file_change
from orchestrator.club.log.state import ClubState
from orchestrator.club.log.voter_file import FILE, VoterFile, mark_restored

KEYS = {
    name: PrivateKey(name, bytes([number]) * 64)
    for number, name in enumerate(["owner", "Ada", "Bo", "Cy", "Di", "Eve"])
}
CY = "cc" * 32
HALVES = ((0, 2), (2, 4))


class _WithoutNotice(ClubState):
    labs = None


def club(count=3):
    trustees = tuple(str(key.public) for key in KEYS.values())[:count]
    names = ["Olga", *list(KEYS)[1:count]]
    seats = tuple(sorted(Seat(x, f"site-{x.lower()}", f"{n:02}" * 32, (HALVES[n % 2],)) for n, x in enumerate(names)))
    charter = Charter("club", trustees, count // 2 + 1, trustees[0], "Olga", "hers", "trustees", seats)
    versions = tuple(Version(number, VersionState.FINISHED, checkpoint=f"c{number}") for number in (1, 2))
    return _WithoutNotice(1, "", versions, 2, Model((0.25,) * 4, HALVES, 0.6), charters=(charter,))


def signed(state, change, agreeing, refusing="", machine=""):
    intention = Intention((change,))
    words = [
        (name, word) for word, names in ((Word.AGREES, agreeing), (Word.REFUSES, refusing)) for name in names.split()
    ]
    texts = ((KEYS[name], word, Signature.text(state.club, intention, word, state.entry)) for name, word in words)
    return Entry(
        intention, tuple(Signature(x, state.entry, str(k.public), k.sign(t).hex()) for k, x, t in texts), machine
    )


def admit(stage, key=CY, name="Cy"):
    return log.Admit(machine_code(key), name, "site-cy", (HALVES[stage],))


@pytest.mark.parametrize(
    ("change", "enough", "too_few"),
    [
        (admit(0), "Bo", "owner Eve"),
        (log.Remove("Bo", "site-bo"), "owner Ada", "owner Eve"),
        (log.AddTrustee(str(KEYS["Cy"].public)), "Ada Bo", "Cy Ada"),
        (log.SetAdmission("host"), "owner Bo", "owner"),
        (log.Forget(1), "Ada Bo", "owner"),
        (log.SetHost("Ada", str(KEYS["Ada"].public), "new", ()), "owner", "Ada"),
        (log.SetHost("Ada", str(KEYS["Ada"].public), "new", ()), "Ada Bo", "Bo Eve"),
        (log.Revoke("Bo"), "owner", "Ada Bo"),
        (log.AnswerWith(1), "owner", "Ada Bo"),
    ],
)
def test_each_change_needs_its_own_signatures(change, enough, too_few):
    state = club()
    if isinstance(change, log.AddTrustee):
        assert "once her machine has been admitted" in fold(state, signed(state, change, enough)).settled[-1].problem
        state = fold(state, signed(state, admit(0), "Bo", machine=CY))
    after = fold(state, signed(state, change, enough, machine=CY))
    assert not after.settled[-1].problem and replace(after, entry=1, settled=()) != state
    with pytest.raises(NotReadyError):
        fold(state, signed(state, change, too_few, machine=CY))


def test_a_person_stays_within_her_share_with_any_approvals_machines_and_removals():
    state = club()
    second = signed(state, admit(1), "Ada", machine=CY)  # signed before anybody has heard of the first
    state = fold(state, signed(state, admit(0), "Bo", machine=CY))
    refused = fold(state, second)
    assert "would have had 100%" in refused.settled[-1].problem and refused.charter == state.charter

    state = fold(state, signed(state, log.Remove("Cy", "site-cy"), "Ada Bo"))
    for change, key, problem in ((admit(0), CY, "was removed"), (admit(1, "dd" * 32, "Cy-2"), "dd" * 32, "100%")):
        assert problem in fold(state, signed(state, change, "Bo", machine=key)).settled[-1].problem


@pytest.mark.parametrize(
    ("runs_rule", "held", "seats"),
    [("trustees", (), [0, 1]), ("trustees", HALVES[1:], [1]), ("host", (), []), ("host", HALVES[1:], [1])],
)
def test_a_seat_is_proposed_only_if_it_fits_what_the_runs_give_out(monkeypatch, runs_rule, held, seats):
    monkeypatch.setattr(ClubState, "notice", SimpleNamespace(settings={"checkpoint.admission": runs_rule}))
    state = club()

    def is_proposed(stage, agreeing, refusing=""):
        entry = signed(state, admit(stage), agreeing, refusing, machine=CY)
        request = Request(entry.intention, entry.signatures)
        return next_entry(state, [request], lambda: [CY], Holdings([Holding(CY, "site-cy", held)])) == entry

    assert [stage for stage in (0, 1) if is_proposed(stage, "Bo")] == seats
    assert is_proposed(0, "", refusing="Ada Bo")


def test_no_signature_counts_twice_after_a_refusal_or_in_a_later_year():
    state = club()
    late = signed(state, log.SetAdmission("host"), "Ada Bo")
    refused = fold(state, signed(state, log.SetAdmission("host"), "", refusing="owner Ada"))
    assert refused.settled[-1].problem == REFUSED
    for later in (refused, fold(state, late), replace(state, entry=state.entry + LIFETIME + 1)):
        with pytest.raises(NotReadyError):
            fold(later, late)
    assert fold(refused, signed(refused, log.SetAdmission("host"), "Ada Bo")).charter.admission == "host"


def test_the_state_forgets_settled_requests_and_never_the_version_that_answers():
    state = club()
    for _ in range(2 * LIFETIME):
        state = fold(state, signed(state, log.Forget(2), "Ada Bo"))
    assert "Version 2 answers" in state.settled[-1].problem and len(state.settled) == LIFETIME + 1


def test_a_host_with_the_name_of_a_further_machine_cannot_be_removed():
    state = club()
    state = replace(state, charters=(replace(state.charter, host="Ada-2"),))
    after = fold(state, signed(state, log.Remove("Ada-2", "site-ada-2"), "Ada Bo"))
    assert "is the host" in after.settled[-1].problem


def test_with_trustees_outside_the_club_the_host_forgets_a_version_but_admits_nobody():
    state = replace(club(), is_ordered_by_host=True)
    assert fold(state, signed(state, log.Forget(1), "owner")).versions[0].state is VersionState.FORGOTTEN
    with pytest.raises(NotReadyError):
        fold(state, signed(state, admit(0), "owner", machine=CY))


def test_a_verdict_covers_only_the_field_that_the_host_has_seen():
    file = ClubFile("Ada", "body.csv", "body", Bundle("ab" * 32, 10))
    files = with_file_change(with_file_change((), log.OfferFile(file)), log.JudgeFile(file.code, "body", True, 1))
    assert files[0].is_accepted
    assert with_file_change(files, log.OfferFile(replace(file, field="notes", serial=2)))[0].is_accepted is None


class Machine:
    def __init__(self, key, state, wanted, nonces):
        self.key = key
        self.voter = Voter(key, lambda: str(next(nonces)))
        self.record = VoterRecord()
        self.mail = []
        self.state = state
        self.wanted = wanted

    def look(self, now):
        promises, votes = of_voters(self.state, self.mail)
        for effect in self.voter.handle(now, Look(self.state, self.record, promises, votes, self.wanted)):
            if isinstance(effect, Save):
                self.record = effect.record
            else:
                self.mail.append(effect)


def race(seed, count, *, notices_restores=True):
    """All propose rival entries, messages come late, and one voter loses her disk. Return what is decided."""
    rng = random.Random(seed)
    state = club(count)
    nonces = itertools.count()
    keys = list(KEYS.values())[:count]
    machines = [Machine(key, state, signed(state, log.Revoke(f"x{key.name}"), "owner"), nonces) for key in keys]
    sent = []
    restored_at = rng.randrange(2, 25)
    for step in range(160):
        one = rng.choice(machines)
        if step == restored_at:
            one.mail = []
            one.record = VoterRecord(is_recovering=notices_restores)
            one.wanted = signed(state, log.Revoke("another"), "owner")
        share = 0.15 if step < 60 else 1.0
        one.mail += [message for message in sent if rng.random() < share and message not in one.mail]
        one.look(30.0 * min(step, 60) + 3.0 * step)
        sent += [message for message in one.mail if message not in sent]
        if step >= 60 and decision(state, of_voters(state, one.mail)[1]):
            break
    votes = of_voters(state, sent)[1]
    decided = (decision(state, [one for one in votes if one.ballot == ballot]) for ballot in {x.ballot for x in votes})
    return state, list(filter(None, decided))


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3, 5])
def test_rival_entries_get_one_decision_also_if_a_voter_is_restored(count):
    for seed in range(12):
        state, decided = race(seed, count)
        assert len({after.digest for after, _ in decided}) == 1, seed
        head = Head.decided(*decided[0])
        assert head.is_proven and followed(state.charters, head.state.charters) == head.state.charters
        assert not replace(head, signatures=head.signatures[: count // 2]).is_proven


@pytest.mark.slow
def test_the_race_finds_a_fork_if_a_restore_goes_unnoticed():
    assert any(len({x.digest for x, _ in race(seed, 3, notices_restores=False)[1]}) > 1 for seed in range(200))


@pytest.mark.parametrize("is_recovering", [False, True])
def test_the_promise_of_a_voter_who_may_have_forgotten_votes_makes_no_quorum(is_recovering):
    state = club()
    ballot = Ballot(1, KEYS["Ada"].public.fingerprint, "a")
    promise = Promise(state.club, 2, ballot, NO_BALLOT, None, is_recovering).signed(KEYS["Bo"])
    wanted = signed(state, log.Revoke("Di"), "owner")
    look = Look(state, VoterRecord(2, promised=ballot, begun=ballot), [promise], [], wanted)
    effects = Voter(KEYS["Ada"], str).handle(0.0, look)
    assert any(isinstance(one, Vote) for one in effects) != is_recovering


def test_a_copied_damaged_or_restored_record_is_noticed(tmp_path):
    file = VoterFile(tmp_path)
    assert not file.read("club").is_recovering
    file.write("club", VoterRecord(3))
    assert file.read("club") == VoterRecord(3)
    data = (tmp_path / FILE).read_bytes()
    for name, content in (("copy", data), ("damaged", data[:-3]), ("restored", None)):
        (other := tmp_path / name).mkdir()
        mark_restored(other) if content is None else (other / FILE).write_bytes(content)
        assert VoterFile(other).read("club").is_recovering and VoterFile(other).read("another").is_recovering
