"""A trustee at work: it answers the requests of participants in a store."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Protocol

from actors.interface.seal_terms import share_limit
from actors.participant.packed_decisions import unpacked
from actors.steps.shared.held_layers import group_of, holdings_of
from checkpoint import mailbox
from checkpoint.format.errors import DamagedError, NoCheckpointError, StoreError
from checkpoint.format.holdings import Holdings
from checkpoint.format.manifest import Manifest
from checkpoint.format.seal import SealTerms
from checkpoint.format.strict_json import MalformedError
from checkpoint.load import load_named_manifest
from checkpoint.sealing.admissions import Admissions
from checkpoint.sealing.format.charter import CHARTER, chain_rank
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.sealing.requests import KeyAnswer, KeyRequest, is_withdrawn
from checkpoint.sealing.resealing import (
    chains_from,
    charters_after,
    present_keys,
    stored_dealings,
)
from checkpoint.sealing.shares import KeySet
from checkpoint.sealing.stored_keys import load_first_keys, load_keys
from checkpoint.storage.folder_watch import FolderWatch
from checkpoint.storage.holding_marks import marked_holdings
from checkpoint.storage.store import FileInfo, Store
from orchestrator.trustees.key_folder import KeyFolder, TrusteeError
from orchestrator.trustees.rules import (
    Policy,
    Refusal,
    admission_refusal,
    granted_layers,
    run_refusal,
    threshold_fall,
)
from orchestrator.trustees.stored_runs import UNPROVEN, StoredRuns, proving_run
from sharding.plan.layer_shares import LayerShares
from sharding.plan.partition import is_within

RUNS = f"{mailbox.TRUST}/runs"

# Between two looks for requests. A bucket charges for each.
LOCAL_POLL_S = 0.3
REMOTE_POLL_S = 5.0
QUIET_POLL_S = 1.0
"""The same for a folder to which no request has come lately."""
DEALER = "charter "
"""The prefix of the `KeyRequest.run` of a dealer, before the hash of the charter. Its `decision` names the dealing to
open."""


class TooEarlyError(Exception):
    """A request cannot be answered until a further file has come to the store."""


class Answerer(Protocol):
    """A `Trustee`, or several."""

    store: Store

    def answer_all(self) -> bool:
        """Answer the new requests; return False if the store fails."""


class Trustee:
    """Answers each request once; after a restart, also those that it has refused.

    Args:
        folder: its key and record.
        runs: in the store.
        policy: of its person.
        say: gets a line for each request.
        ask_person: gets the lines about requests that only its person can approve; by default `say` does.
        confirm: asks its person a question. Without a yes, nobody gets more than a share.
    """

    def __init__(
        self,
        folder: KeyFolder,
        runs: StoredRuns,
        policy: Policy,
        say: Callable[[str], None],
        ask_person: Callable[[str], None] | None = None,
        confirm: Callable[[str], bool] = lambda question: False,
    ) -> None:
        self._ask_person = ask_person or say
        self._confirm = confirm
        self._confirmed: dict[tuple[str, str], bool] = {}
        """The person's answers, by run and group."""
        self._lowering_runs: set[str] = set()
        """The runs of whose lower threshold the person has been told."""
        self._folder = folder
        self._runs = runs
        self._policy = policy
        self._say = say
        self.store = runs.store
        self._seen: set[str] = set()
        self._files: dict[str, FileInfo] = {}
        """The requests at the last look."""
        self._early: dict[str, str] = {}
        """The checkpoint's folder, by request. On the members' disks, a request can arrive before its manifest."""
        self._keys: tuple[str, KeySet] | None = None
        """The key set of the manifest with this hash: all members ask for the same one."""
        self._known: object = None
        """The files that were there when those requests were last tried."""
        self._problem = ""

    def answer_all(self) -> bool:
        """Answer the new requests; return False if the store fails. The next call tries again."""
        try:
            # Requests that stay unanswered for good must not cost a look at each of them, three times a second.
            folders = self.store.folders() if self._early else ()
            awaited = {*self._early.values()} & {*folders}
            known = {name: set(self.store.files(name)) for name in (*awaited, RUNS)} if awaited else {}
            known |= {CHARTER: set(mailbox.listed(self.store, mailbox.LOG, CHARTER))} if awaited else {}
            has_changed = known != self._known
            self._known = known
            for path in [path for path, folder in self._early.items() if has_changed and folder in folders]:
                del self._early[path]
                self._seen.discard(path)
            self._forget_deleted()
            for path in mailbox.listed(self.store, mailbox.REQUESTS, skip=self._seen):
                self._answer(mailbox.read(self.store, path), path)
                self._seen.add(path)
        except StoreError as error:
            if str(error) != self._problem:
                self._say(f"The trustee {self._folder.key.name} cannot answer now: {error}")
            self._problem = str(error)
            return False
        self._problem = ""
        return True

    def _forget_deleted(self) -> None:
        """A request that was deleted with its answers while its asker was away is answered again when it returns."""
        if any(map(mailbox.passing_prefix, self._seen)):
            files = self.store.files(mailbox.REQUESTS)
            self._seen = {
                path for path in self._seen if path in files and self._files.get(path, files[path]) == files[path]
            }
            self._early = {path: folder for path, folder in self._early.items() if path in self._seen}
            self._files = files

    def _answer(self, data: bytes, path: str) -> None:
        key = self._folder.key
        try:
            request = KeyRequest.parse(data)
            if has_granted(self.store, request, key.public):
                return
            if request.is_export:
                if not self._is_open(request):
                    self._early[path] = request.checkpoint.folder
                elif request.asker != str(key.public) and self._needs_consent(request):
                    self._ask_person(
                        f"Request {request.code} asks for the whole model. `tessera trustee approve` shows it."
                    )
                return
            if not self._runs.signatures.verify(request.asker, request.text, request.signature):
                raise MalformedError("its participant has not signed it")
            manifest = load_named_manifest(self.store, request.checkpoint, request.manifest)
            if manifest.seal is None:
                return
            if request.run.startswith(DEALER):
                answer = self._for_dealer(request, manifest)
            elif key.public in map(PublicKey.parse, self._terms_of(manifest).trustees):
                answer = self._decided(request, manifest)
            else:
                return
        except StoreError:
            raise
        except NoCheckpointError, TooEarlyError:  # of long ago, or still being copied
            self._early[path] = request.checkpoint.folder
            return
        except ValueError as error:
            self._say(f"Skipping {path}: {str(error).rstrip('.')}.")
            return
        if answer is not None:
            mailbox.post(
                self.store, mailbox.answers_folder(request.code), [(mailbox.passing_prefix(path), answer.to_bytes())]
            )

    def _is_open(self, request: KeyRequest) -> bool:
        """Whether the checkpoint of a request still exists. Requests stay in the store."""
        return self.store.exists(request.checkpoint.manifest)

    def _needs_consent(self, request: KeyRequest) -> bool:
        """Whether this one's person is a trustee who has not refused an export, and too few others have approved."""
        if any(answers_of(self.store, request, self._folder.key.public)):
            return False
        manifest = load_named_manifest(self.store, request.checkpoint, request.manifest)
        if manifest.seal is None or is_withdrawn(self.store, request):
            return manifest.seal is None
        seal = self._terms_of(manifest)
        agreed = (
            one == request.asker or has_granted(self.store, request, PublicKey.parse(one)) for one in seal.trustees
        )
        return self._folder.key.public in map(PublicKey.parse, seal.trustees) and sum(agreed) < seal.threshold

    def _terms_of(self, manifest: Manifest) -> SealTerms:
        assert manifest.seal is not None
        with contextlib.suppress(DamagedError):  # the answer then says so
            return self._keys_of(manifest).terms
        return manifest.seal

    def _for_dealer(self, request: KeyRequest, manifest: Manifest) -> KeyAnswer | None:
        key = self._folder.key
        try:
            wanted = keys_for_dealer(self.store, request, manifest)
        except DamagedError:  # an index has yet to arrive
            wanted = None
        if wanted is None:
            raise TooEarlyError
        if isinstance(wanted, Refusal):
            return KeyAnswer.refusing(request, key, wanted.reason)
        if key.public not in map(PublicKey.parse, wanted.terms.trustees):
            return None
        assert manifest.seal is not None
        terms = manifest.seal
        seat = charters_after(self.store, terms)[-1].seat(request.asker)
        assert seat is not None
        # The log has checked the seat. Like `_grant`, a trustee also counts what runs and it itself have given.
        layers = seat.layers | marked_holdings(self.store).of(seat.key, seat.person)
        with self._folder.given(terms) as given:
            share = LayerShares(terms.layer_shares, (), 1.0).share(layers | given.of(seat.key, seat.person))
            if not is_within(share, max(terms.max_share, self._policy.max_share)):
                return KeyAnswer.refusing(request, key, f"{seat.name} would have had {share:.0%} of the model")
            given.add(seat.key, seat.person, seat.layers)
        return KeyAnswer.granting(request, key, wanted.shares_of(key))

    def _decided(self, request: KeyRequest, manifest: Manifest) -> KeyAnswer | None:
        try:
            outcome = self._grant(request, manifest)
        except DamagedError as error:
            outcome = Refusal(str(error), damaged=True)
        except StoreError, TooEarlyError:
            raise
        except (TrusteeError, OSError) as error:
            self._say(str(error))
            outcome = Refusal("it cannot use the record in its key's folder")
        except ValueError as error:
            outcome = Refusal(f"it cannot read the request or its run: {str(error).splitlines()[0]}")
        if not isinstance(outcome, Refusal):
            return outcome
        name = self._folder.key.name
        self._say(f"{name} refuses {manifest.id.folder} to {request.asker[:12]} of run {request.run}: {outcome.reason}")
        return KeyAnswer.refusing(request, self._folder.key, outcome.reason, damaged=outcome.damaged)

    def _grant(self, request: KeyRequest, manifest: Manifest) -> KeyAnswer | Refusal | None:
        """Return None for a run that is not this trustee's matter. Raises ValueError."""
        policy = self._policy
        terms = self._terms_of(manifest)
        proven = unpacked(request.decision, allows_head=True)
        runs = [run for run in self._runs.named(request.run) if policy.config_hash in ("", run.genesis.config_hash)]
        if (proving := proving_run(runs, proven)) is None:
            why = "the store lacks the proof that a quorum of the run has signed the decision"
            return None if policy.config_hash and not runs else Refusal(why)
        run, decision = proving
        settings = run.checkpoint
        if refused := run_refusal(policy, terms, settings, run.model):
            return refused
        assert manifest.seal is not None
        name = next((one.name for one in decision.members if one.peer_id == request.asker), "")
        if any(one.has_removed(request.asker, name) for one in charters_after(self.store, manifest.seal)[-1:]):
            return Refusal("the club has removed this machine")
        checkpoint = (manifest.id.timeline, manifest.id.commit, bytes.fromhex(request.manifest))
        if (naming := self._runs.naming(manifest)) is not None:
            before = holdings_of(naming[1], naming[0].model).entries
            if not policy.allows_changes and (refused := admission_refusal(naming[0].checkpoint, settings)):
                return refused
        elif policy.allows_unproven or (checkpoint in decision.manifests and request.run == manifest.run):
            before = decision.held_before
        else:
            return Refusal(f"its manifest {UNPROVEN}, which needs --allow-unproven", damaged=True)
        start = (settings.resume_timeline or 0, settings.first_commit, bytes.fromhex(settings.resume_manifest))
        model = replace(run.model, shares=terms.layer_shares, limit=share_limit(run.model))
        with self._folder.given(terms) as given:
            known = Holdings(before, given.entries)
            layers = granted_layers(decision, start, model, known, request.asker, checkpoint, run.published)
            if isinstance(layers, Refusal):
                return layers
            admissions = Admissions(settings)
            if admissions.is_needed:
                admissions.read(self.store)
            if not admissions.admits(request.asker, layers):
                raise TooEarlyError  # an approval may still come
            group = group_of(decision, request.asker)
            share = model.share(layers | model.layers(decision.stages_by_group.get(group, ())))
            if not (is_within(share, max(terms.max_share, policy.max_share)) or self._allows(request, group, share)):
                return Refusal(f"one site would get {share:.0%} of the model, which needs its person or --max-share 1")
            shares = self._keys_of(manifest).of_layers(layers).shares_of(self._folder.key)
            given.add(request.asker, group, layers)
        if (fall := threshold_fall(terms, settings)) and request.run not in self._lowering_runs:
            self._lowering_runs.add(request.run)
            self._say(f"Warning: run {request.run} lowers the threshold {fall}.")
        member = decision.view.member(request.asker)
        self._say(
            f"{self._folder.key.name} gives {member.name if member else request.asker[:12]} of run {request.run} the "
            f"key shares of stage {decision.assignments[request.asker][-1]} of {manifest.id.folder}, "
            f"{model.share(layers):.0%} of the model."
        )
        return KeyAnswer.granting(request, self._folder.key, shares)

    def _allows(self, request: KeyRequest, group: str, share: float) -> bool:
        if (request.run, group) not in self._confirmed:
            question = f"The machines of one site ask for {share:.0%} of the model of run {request.run}. Allow that"
            self._confirmed[request.run, group] = self._confirm(question)
        return self._confirmed[request.run, group]

    def _keys_of(self, manifest: Manifest) -> KeySet:
        if self._keys is None or self._keys[0] != manifest.digest:
            self._keys = manifest.digest, load_first_keys(self.store, manifest)
        return present_keys(self.store, self._keys[1])


def has_granted(store: Store, request: KeyRequest, trustee: PublicKey) -> bool:
    """Whether the store has a trustee's shares for a request. Raises StoreError."""
    return any(not one.refusal for one in answers_of(store, request, trustee))


def answers_of(store: Store, request: KeyRequest, trustee: PublicKey) -> Iterator[KeyAnswer]:
    """Yield what a trustee has answered to a request. Raises StoreError."""
    for data in mailbox.contents(store, mailbox.answers_folder(request.code)):
        with contextlib.suppress(MalformedError):
            answer = KeyAnswer.parse(data)
            if (answer.request, answer.trustee) == (request.code, trustee):
                yield answer


@contextlib.contextmanager
def answering(trustees: Sequence[Answerer]) -> Iterator[None]:
    """Let these trustees answer in the background until the block ends."""
    ended = threading.Event()
    thread = threading.Thread(target=answer_until, args=(ended, trustees), name="trustees", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(REMOTE_POLL_S)  # not forever: the store may not answer


def answer_until(ended: threading.Event, trustees: Sequence[Answerer]) -> None:
    """Let these trustees answer requests as they come."""
    are_local = all(trustee.store.is_local for trustee in trustees)
    pause_s = LOCAL_POLL_S if are_local else REMOTE_POLL_S
    requests = FolderWatch({trustee.store.local_path(mailbox.REQUESTS) for trustee in trustees})
    while not ended.is_set():
        if not are_local or requests.is_due():
            for trustee in trustees:
                trustee.answer_all()
            ended.wait(pause_s)
        else:
            ended.wait(QUIET_POLL_S)


def keys_for_dealer(store: Store, request: KeyRequest, manifest: Manifest) -> KeySet | Refusal | None:
    """Return the keys of which a dealer gets a trustee's shares. None while a file is missing. Raises CheckpointError.

    It gets those of its seat in the newest charter that the checkpoint's trustees or their successors have signed.
    """
    assert manifest.seal is not None
    chain = next(iter(chains_from(store, manifest.seal)), ())
    named = request.run.removeprefix(DEALER)
    if named not in (one.digest for one in chain[1:]) or not chain_rank(chain)[1]:  # the host alone deals nothing
        return None
    seat = chain[-1].seat(request.asker)
    if named != chain[-1].digest or seat is None:
        return Refusal("the newest charter gives this machine no seat, or is another one")
    if not request.decision:
        return load_keys(store, manifest).of_layers(seat.layers)
    first = load_first_keys(store, manifest)
    with contextlib.suppress(StopIteration):
        dealing = next(one for one in stored_dealings(store, first) if one.digest.encode() == request.decision)
        return dealing.applied(first, chain[-1]).of_layers(seat.layers)
    return None
