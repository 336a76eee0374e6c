"""The rules of a club: whose signatures a change needs, and what it does to the state. Pure functions.

`fold` is the only place where trustees, host, seats, removals, versions and files change. Every voter calls it before
it votes, and votes for its result.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import lru_cache

from actors.transport.security.identity import is_signed
from checkpoint.format.seal import MAX_TRUSTEES
from checkpoint.mailbox import LIFETIME
from checkpoint.sealing.admissions import spans_of
from checkpoint.sealing.format.charter import Charter, Seat, Spans, machine_code
from checkpoint.sealing.format.keys import PublicKey
from orchestrator.club.formats.charters import obeys, trustee_name
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import Version, VersionState, version_of
from orchestrator.club.log import changes as log
from orchestrator.club.log.changes import ClubFile, Entry, Intention, Signature, Word
from orchestrator.club.log.run_rules import why_not_allowed, why_not_set, with_budget
from orchestrator.club.log.state import ClubState, Settled, signed_notice
from orchestrator.club.log.switch_rules import (
    UNSIGNED,
    is_signed_by_host,
    switched,
    why_not_begun,
    with_later_cuts,
    with_signatures,
)
from orchestrator.trustees.members import FURTHER_MACHINE

MAX_FILE_BYTES = 256_000_000
MAX_OFFERS = 64
"""The files of one person that wait for a verdict."""
REFUSED = "The trustees have refused it."
WITHDRAWN = "It was withdrawn."


class NotReadyError(ValueError):
    """An entry cannot follow on this state: it lacks signatures, or something that an earlier entry has to bring."""


class RuleError(ValueError):
    """A change would break a rule of the club. Its message is a sentence for people."""


def fold(state: ClubState, entry: Entry) -> ClubState:
    """Return the state after an entry. Raises NotReadyError.

    An intention that is refused, is withdrawn or breaks a rule changes nothing but `ClubState.settled`. So its end is
    agreed, too, and no approval that arrives later can revive it.
    """
    intention = entry.intention
    is_first = isinstance(intention.changes[0], log.Found)
    if intention.after not in (None, state.entry) or is_first != (state.entry == 0):
        raise NotReadyError("it is meant for another place in the log")
    signatures = counting(state, intention, entry.signatures)
    after = state
    problem = why_closed(state, intention, signatures)
    if not problem and missing_approvals(state, intention, signatures):
        raise NotReadyError("it lacks signatures")
    try:
        after = state if problem else changed(state, intention, entry.machine)
    except RuleError as error:
        if intention.after is not None:  # the program that has planned it plans again
            raise NotReadyError(str(error)) from None
        problem = str(error)
    number = state.entry + 1
    recent = (one for one in state.settled if one.entry > number - LIFETIME - 1)
    return replace(after, entry=number, settled=(*recent, Settled(intention.digest, number, problem)))


# Signatures


def counting(state: ClubState, intention: Intention, signatures: Iterable[Signature]) -> list[Signature]:
    """Return the signatures that are valid, have not lapsed, and were made since the intention was last settled."""
    settled = state.outcome(intention.digest)
    first = max(state.entry - LIFETIME, settled.entry if settled else 0)
    fresh = (one for one in signatures if first <= one.entry <= state.entry)
    return [one for one in fresh if _is_valid(one, Signature.text(state.club, intention, one.word, one.entry))]


@lru_cache(maxsize=4096)
def _is_valid(signature: Signature, text: bytes) -> bool:
    with contextlib.suppress(ValueError):
        value = bytes.fromhex(signature.value)
        if "." in signature.signer:
            return PublicKey.parse(signature.signer).has_signed(text, value)
        return is_signed(signature.signer, text, value)
    return False


def people_who(word: Word, signatures: Iterable[Signature]) -> set[PublicKey]:
    """Return the keys of the people who have said a word, given `counting` signatures."""
    return {PublicKey.parse(one.signer) for one in signatures if one.word is word and "." in one.signer}


def _needed(state: ClubState, change: log.Change) -> list[tuple[set[PublicKey], int]]:
    """Return the ways to approve a change. Each is a group of keys, and how many of them have to agree."""
    charter = state.charter
    host = {PublicKey.parse(charter.owner)}
    trustees = charter.trustee_keys
    match change:
        case log.Found() | log.ServeWithoutHost() | log.SwitchCut():
            voters, quorum = state.voters()
            return [(set(voters), quorum)]
        case log.Admit() if charter.admission == "trustees":  # the host's ticket is her consent
            return [(trustees - host, max(1, charter.threshold - len(host & trustees)))]
        case log.Remove() | log.Forget() if state.is_ordered_by_host:  # its trustees would never see the request
            return [(host, 1)]
        case log.Remove() | log.AddTrustee() | log.KeepThreshold() | log.SetAdmission() | log.Forget() | log.CutAnew():
            return [(trustees, charter.threshold)]
        case log.SetSettings() | log.AllowScores():  # a majority, so that the host is never enough
            return [(trustees, charter.quorum)]
        case log.SetHost() | log.SignCuts():
            return [(trustees, charter.threshold), (host, 1)]
        case log.OfferFile():
            return [(set(), 0)]
    return [(host, 1)]


def deciders(state: ClubState, intention: Intention) -> set[PublicKey]:
    """Return the keys whose word counts for an intention."""
    return {key for change in intention.changes for keys, _ in _needed(state, change) for key in keys}


def missing_approvals(state: ClubState, intention: Intention, signatures: Sequence[Signature]) -> int:
    """Return how many more signatures an intention needs on the usual way; 0 if it has enough on any."""
    agreeing = people_who(Word.AGREES, signatures)
    most = 0
    for change in intention.changes:
        lacking = [max(0, count - len(keys & agreeing)) for keys, count in _needed(state, change)]
        most = max(most, lacking[0] if all(lacking) else 0)
        if isinstance(change, log.OfferFile) and not _is_owner(state, change.file, signatures):
            most = max(most, 1)
    return most


def _is_owner(state: ClubState, file: ClubFile, signatures: Sequence[Signature]) -> bool:
    seats = filter(None, (state.charter.seat(one.signer) for one in signatures if one.word is Word.ASKS))
    return any(file.person in (one.name, FURTHER_MACHINE.sub("", one.name)) for one in seats)


def why_closed(state: ClubState, intention: Intention, signatures: Sequence[Signature]) -> str:
    """Return `WITHDRAWN` or `REFUSED` if an intention can no longer get its approvals, and else an empty text."""
    if any(one.word is Word.WITHDRAWS and one.signer == intention.asker for one in signatures):
        return WITHDRAWN
    refusing = people_who(Word.REFUSES, signatures)
    for change in intention.changes if refusing else ():
        if all(len(keys - refusing) < count for keys, count in _needed(state, change)):
            return REFUSED
    return ""


# Changes


def changed(state: ClubState, intention: Intention, machine: str = "") -> ClubState:
    """Return the state with an intention's changes, whoever has signed. Raises RuleError, NotReadyError.

    Commands call this to refuse at once what the log would refuse, and to show what a request would do.
    """
    after = state
    for change in intention.changes:
        after = _changed(after, change, machine)
    if after.charter != state.charter:
        after = _with_next_charter(state, after)
    signs = any(isinstance(change, log.SetHost | log.SignCuts) for change in intention.changes)
    if signs and after.has_cuts and not is_signed_by_host(after):
        raise RuleError(UNSIGNED)
    return after


def _with_next_charter(state: ClubState, after: ClubState) -> ClubState:
    before = state.charter
    charter = replace(
        after.charter,
        number=before.number + 1,
        previous=before.digest,
        entry=state.entry + 1,
        ballot="",
        signatures=(),
    )
    rules = (charter.trustees, charter.threshold, charter.admission)
    if state.is_ordered_by_host and rules != (before.trustees, before.threshold, before.admission):
        raise RuleError("This club's trustees are no members of it, so they cannot be changed from within.")
    return replace(after, charters=(*state.charters, charter))


def _changed(state: ClubState, change: log.Change, machine: str) -> ClubState:
    match change:
        case log.Found():
            return _founded(state, change)
        case log.EndRun(version):
            return _ended(state, version)
        case log.AnswerWith(number):
            _usable(state, number)
            return replace(state, answering=number)
        case log.BeginRun():
            return _begun(state, change)
        case log.ServeWithoutHost(ending):
            return _served(state, ending.added_to(state.run.encode()).decode())
        case log.SwitchCut() | log.CutAnew() | log.SignCuts():
            try:
                if isinstance(change, log.SignCuts):
                    return with_signatures(state, change)
                if isinstance(change, log.CutAnew):
                    return _with_charter(*with_later_cuts(state, change))
                return switched(state, change)
            except (ValueError, RecursionError) as error:
                raise RuleError(str(error)) from None
        case log.Forget(number):
            return _forgotten(state, number)
        case log.OfferFile() | log.JudgeFile():
            return replace(state, files=with_file_change(state.files, change))
        case log.SetSettings():
            if problem := why_not_set(state, change):
                raise RuleError(problem)
            return replace(state, settings=(*state.settings, change))
        case log.AllowScores():
            if problem := why_not_allowed(state, change):
                raise RuleError(problem)
            return with_budget(state, change)
    return _with_charter(state, _amended(state, change, machine))


def _with_charter(state: ClubState, charter: Charter) -> ClubState:
    """Replace the present charter. `changed` makes the next one of it, once for all changes of an entry."""
    return replace(state, charters=(*state.charters[:-1], charter))


def _founded(state: ClubState, found: log.Found) -> ClubState:
    if (found.charter, found.is_ordered_by_host) != (state.charter.digest, state.is_ordered_by_host):
        raise NotReadyError("this member knows other trustees")
    try:
        notice = signed_notice(found.notice, state.charters)
    except ValueError as error:
        raise RuleError(f"Its notice cannot be read: {error}.") from None
    versions = tuple(one.without_contributions for one in notice.versions)
    state = ClubState(
        0,
        found.notice,
        versions,
        notice.answering,
        found.model,
        found.files,
        (),
        found.is_ordered_by_host,
        state.charters,
    )
    return _with_charter(state, replace(state.charter, seats=found.seats, removed=found.removed))


def _amended(state: ClubState, change: log.PeopleChange, machine: str) -> Charter:
    charter = state.charter
    match change:
        case log.Admit():
            return _admitted(state, change, machine)
        case log.Remove(name, person):
            if name.lower() in (charter.host.lower(), FURTHER_MACHINE.sub("", charter.host).lower()):
                raise RuleError(f"{name} is the host. Her successor first runs `tessera host --take-over`.")
            gone = [one for one in charter.seats if one.person == person or one.name == name]
            trustees = _trustees_but(state, name)
            if not gone and trustees == charter.trustees:
                raise RuleError(f"{charter.training} has no trustee and no member called {name}.")
            return _without(_with_trustees(charter, trustees), gone or [Seat(name, person, "", ())])
        case log.Revoke(name):
            if name == charter.host:
                raise RuleError(f"{name} hosts {charter.training}, and cannot be revoked.")
            gone = [one for one in charter.seats if name in (one.name, one.name.partition("_")[0])]
            return _without(charter, [*gone, *[Seat(name, "", "", ())] * all(one.name != name for one in gone)])
        case log.AddTrustee(key):
            if _public_key(key) in charter.trustee_keys:
                raise RuleError(f"{trustee_name(state.charters, key)} is a trustee of {charter.training} already.")
            name = trustee_name(state.charters, key)
            # Without a seat she has only her ticket, and a new host would void that, and her key with it.
            if all(FURTHER_MACHINE.sub("", one.name).lower() != name.lower() for one in charter.seats):
                raise RuleError(f"{name} can become a trustee once her machine has been admitted to a stage.")
            # One person with two keys could open the model with fewer others, so a new key replaces her lost one.
            others = _trustees_but(state, name)
            is_hosts = charter.owner in charter.trustees and charter.owner not in others  # it also begins the runs
            return replace(_with_trustees(charter, (*others, key)), owner=key if is_hosts else charter.owner)
        case log.KeepThreshold(threshold):
            kept = min(threshold, len(charter.trustees))
            is_majority = 2 * kept > len(charter.trustees)  # see `Charter.amends`
            return replace(charter, threshold=max(charter.threshold, kept)) if is_majority else charter
        case log.SetAdmission(admission):
            if admission == charter.admission:
                raise RuleError(f"{charter.training} has this rule already.")
            return replace(charter, admission=admission)
        case log.SetHost(host, owner, authority, contacts):
            _public_key(owner)
            if all(one.name != host for one in charter.seats):
                raise RuleError(f"{host} has had no stage of {charter.training} yet, so she cannot be its host.")
            return replace(charter, host=host, owner=owner, authority=authority, contacts=contacts)


def _public_key(text: str) -> PublicKey:
    try:
        return PublicKey.parse(text)
    except ValueError as error:
        raise RuleError(f"Its key {error}.") from None


def _trustees_but(state: ClubState, name: str) -> tuple[str, ...]:
    return tuple(one for one in state.charter.trustees if trustee_name(state.charters, one).lower() != name.lower())


def _with_trustees(charter: Charter, trustees: tuple[str, ...]) -> Charter:
    if trustees == charter.trustees:
        return charter
    if len(trustees) < 2:
        raise RuleError("A club needs two trustees. Another member first runs `tessera trustee join`.")
    if len(trustees) > MAX_TRUSTEES:
        raise RuleError(f"A club has at most {MAX_TRUSTEES} trustees.")
    return replace(charter, trustees=trustees, threshold=len(trustees) // 2 + 1)


def _without(charter: Charter, gone: Sequence[Seat]) -> Charter:
    seats = tuple(one for one in charter.seats if one not in gone)
    return replace(charter, seats=seats, removed=tuple(sorted({*charter.removed, *gone})))


def layers_of(charter: Charter, person: str, machine: str) -> frozenset[int]:
    """Return all layers that a person, or the machine with this code, has ever been admitted to."""
    seats = (
        one for one in (*charter.seats, *charter.removed) if one.person == person or machine_code(one.key) == machine
    )
    return frozenset[int]().union(*(one.layers for one in seats))


def check_share(state: ClubState, name: str, layers: frozenset[int]) -> None:
    """Raise RuleError if one person must not have had all these layers."""
    model = state.model.layer_shares
    if not model.allows(layers):
        raise RuleError(f"With that stage, {name} would have had {model.share(layers):.0%} of the model.")


def _admitted(state: ClubState, admit: log.Admit, key: str) -> Charter:
    charter = state.charter
    if any(first < 0 or stop > len(state.model.shares) for first, stop in admit.spans):
        raise RuleError("The model has no such layers.")
    seat = charter.seat(key) or Seat(admit.name, admit.person, key, ())
    layers = replace(seat, spans=admit.spans).layers
    if charter.has_removed(key, admit.name):
        raise RuleError(f"{admit.name} was removed from the club. To come back, she needs a new ticket.")
    check_share(state, admit.name, layers | layers_of(charter, seat.person, admit.machine))
    if machine_code(key) != admit.machine:
        raise NotReadyError("the machine has not called yet")
    others = (one for one in charter.seats if one.key != key)
    return replace(charter, seats=tuple(sorted([*others, replace(seat, spans=spans_of(seat.layers | layers))])))


def _usable(state: ClubState, number: int) -> Version:
    version = version_of(state.versions, number)
    if version is None or not version.is_usable:
        raise RuleError(f"There is no finished version {number}. `tessera versions` lists those that there are.")
    return version


def _with_version(state: ClubState, version: Version) -> ClubState:
    return replace(state, versions=tuple(version if one.number == version.number else one for one in state.versions))


def _ended(state: ClubState, version: Version) -> ClubState:
    known = version_of(state.versions, version.number)
    if known is None or not known.is_same_training(version) or VersionState.FORGOTTEN in (known.state, version.state):
        raise RuleError(f"The club has no such version {version.number}.")
    is_dropped = known.checkpoint not in ("", version.checkpoint, *version.damaged) and not known.damaged
    if version.state is VersionState.TRAINING or is_dropped:
        raise RuleError(f"Version {version.number} would lose its checkpoint.")
    return _with_version(state, version.without_contributions)


def _check_founders(state: ClubState, notice: Notice) -> None:
    charter = state.charter
    if (labs := state.labs) is not None and labs.cuts:
        if problem := why_not_begun(labs, notice, charter):
            raise RuleError(problem)
        return
    for one in notice.founders:
        if charter.has_removed(one.peer_id, one.name):
            raise RuleError(f"{one.name} was removed from the club.")
        if (seat := charter.seat(one.peer_id)) is not None:
            layers = state.model.layer_shares.layers([one.stage])
            if not layers <= seat.layers:
                check_share(state, one.name, layers | layers_of(charter, seat.person, machine_code(seat.key)))


def _begun(state: ClubState, begin: log.BeginRun) -> ClubState:
    try:
        notice = Notice.parse(begin.notice.encode(), state.charter.authority.encode())
    except ValueError as error:
        raise RuleError(f"Its notice cannot be read: {error}.") from None
    before = signed_notice(state.run, state.charters)
    is_later = notice.number > before.number and notice.first_timeline > before.first_timeline
    if not (is_later and notice.founders and (notice.club, notice.charter) == (state.club, state.charter.digest)):
        raise RuleError("Its notice does not follow on the club's present run and charter.")
    if not obeys(notice.settings, state.charters) or notice.answering != state.answering:
        raise RuleError("Its settings are not those that the club has agreed on.")
    _check_founders(state, notice)
    answering = _usable(state, state.answering)
    if (named := version_of(notice.versions, answering.number)) is None or named.manifest != answering.manifest:
        raise RuleError(f"Its notice has another model as version {answering.number}.")
    # A training run that no `EndRun` has closed has never made a step, so its number is used again.
    versions = tuple(one for one in state.versions if one.state is not VersionState.TRAINING)
    number = versions[-1].number + 1
    files = [replace(one, versions=_spans_before(one.versions, number)) for one in state.files]
    if (version := notice.in_training) is not None:
        if version.number != number:
            raise RuleError(f"The club's next version is {number}.")
        _usable(state, version.parent)
        versions += (version,)
        files = _learning(files, number, dict(begin.learns))
    return replace(
        state, run=begin.notice, versions=versions, files=tuple(files), settings=(), applied_settings=0, scores=()
    )


def _spans_before(spans: Spans, number: int) -> Spans:
    return tuple((first, min(stop, number)) for first, stop in spans if first < number)


def _learning(files: Sequence[ClubFile], number: int, tokens: dict[str, int]) -> list[ClubFile]:
    if tokens.keys() - {one.code for one in files if one.is_accepted and not one.is_withdrawn}:
        raise RuleError("It would learn a file that the club has not accepted.")
    return [learned_by(one, number, tokens[one.code]) if one.code in tokens else one for one in files]


def learned_by(file: ClubFile, number: int, tokens: int) -> ClubFile:
    """Return a file with a further version that learns it. That is later than all others."""
    earlier = file.versions
    if earlier and earlier[-1][1] == number:
        return replace(file, tokens=tokens, versions=(*earlier[:-1], (earlier[-1][0], number + 1)))
    return replace(file, tokens=tokens, versions=(*earlier, (number, number + 1)))


def _served(state: ClubState, text: str) -> ClubState:
    try:
        notice = signed_notice(text, state.charters)
    except ValueError as error:
        raise RuleError(f"The members cannot serve it: {error}.") from None
    if state.versions[-1].state is not VersionState.TRAINING:
        raise RuleError("The training has ended already.")
    _check_founders(state, notice)
    return replace(_ended(state, notice.versions[-1]), run=text, answering=notice.answering, settings=(), scores=())


def _forgotten(state: ClubState, number: int) -> ClubState:
    version = version_of(state.versions, number)
    newest = state.versions[-1]
    if version is None or not version.checkpoint or version.state is VersionState.FORGOTTEN:
        raise RuleError(f"The club keeps no weights of a version {number}. `tessera versions` lists them.")
    if number == state.answering:
        raise RuleError(
            f"Version {number} answers. The host first lets another one answer, with `tessera host --serve`."
        )
    if newest.state is VersionState.TRAINING and newest.parent == number:
        raise RuleError(f"Version {newest.number} is being trained on from version {number}. Ask again at its end.")
    return _with_version(state, replace(version, state=VersionState.FORGOTTEN, damaged=(), tokens=None))


def with_file_change(files: tuple[ClubFile, ...], change: log.OfferFile | log.JudgeFile) -> tuple[ClubFile, ...]:
    """Return the club's files after an offer or a verdict. Raises RuleError, NotReadyError."""
    code = change.file.code if isinstance(change, log.OfferFile) else change.code
    known = next((one for one in files if one.code == code), None)
    if isinstance(change, log.OfferFile):
        new = _offered(files, known, change.file)
    elif known is None or known.field != change.field:
        raise NotReadyError("the offer has yet to come")
    elif change.serial <= known.verdicts:
        return files
    else:
        new = replace(known, is_accepted=change.is_accepted, verdicts=change.serial)
    others = (one for one in files if one.code != code)
    return tuple(sorted([*others, new], key=lambda one: (one.person, one.name, one.code)))


def _offered(files: Sequence[ClubFile], known: ClubFile | None, offer: ClubFile) -> ClubFile:
    if known is not None and offer.serial <= known.serial:
        return known
    waiting = [one for one in files if one.person == offer.person and one.is_accepted is None and not one.is_withdrawn]
    if known is None and len(waiting) >= MAX_OFFERS:
        raise RuleError(f"{MAX_OFFERS} files of {offer.person} wait for the host already.")
    if offer.bundle.size > MAX_FILE_BYTES or max(len(offer.name), len(offer.field)) > 200:
        raise RuleError("The file, or its name, is too large.")
    known = known or ClubFile(offer.person, offer.name, offer.field, offer.bundle)
    verdict = known.is_accepted if offer.field == known.field else None  # the host has seen only the other field
    return replace(
        known,
        name=offer.name,
        field=offer.field,
        serial=offer.serial,
        is_withdrawn=offer.is_withdrawn,
        is_accepted=verdict,
    )
