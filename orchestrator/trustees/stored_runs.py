"""What the files in a sealed store prove: who owns a run, what it has decided, and which manifests are its own.

a person's key ─signs─> the run's authority ─signs─> its first members ─vote for─> settings, views, manifests
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cached_property, lru_cache

from pydantic import TypeAdapter

from actors.interface.serve_config import PublishedCheckpoint, ServeConfig
from actors.sealing.stored_proofs import StoredProof, manifest_text, view_prefix
from actors.steps.consensus.decision import NO_ROSTER, Decision, NamedManifest
from actors.steps.consensus.membership_messages import RemoveVoters, removal_text
from actors.steps.consensus.proof import DecisionProofs, ProvenDecision, Signatures
from actors.steps.consensus.roster import UNREADABLE
from actors.steps.consensus.thin_decisions import RosterUnknownError, restored, roster_for
from actors.steps.consensus.timeline import timeline_of
from checkpoint import mailbox
from checkpoint.catalog import catalog
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import DamagedError
from checkpoint.format.manifest import Manifest
from checkpoint.format.strict_json import MalformedError
from checkpoint.mailbox import PROOF
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.sealing.resealing import charters_after
from checkpoint.storage.store import Store
from checkpoint.storage.user_folders import checked_name
from checkpoint.storage.written_paths import UnusableFolderError
from orchestrator.ledger.proofs.proven_run import Checker, DecisionChain
from orchestrator.telemetry.records.genesis import Genesis, fingerprint
from sharding.config import LayoutConfig, ModelConfig
from sharding.plan.layer_shares import LayerShares

GENESIS = "genesis-"
UNPROVEN = "is named by no decision of its run and signed by no member, or the folder trust/ is missing beside it"
SMALL_PROOF_BYTES = 16 << 10
"""Proofs up to this size stay in memory, since a club's trustees follow the same ones for each request."""
KEPT_VIEW_INTERVAL = 256
"""The rosters of all views of an open run do not fit into memory. Those between the kept ones are read again."""
_CHECKPOINT = TypeAdapter(CheckpointConfig)
_MODEL = TypeAdapter(ModelConfig)
_LAYOUT = TypeAdapter(LayoutConfig)


def endorsement_text(run_id: str, authority: str) -> bytes:
    """Return what a person signs to own the run with this certificate authority, which is new for most runs."""
    return f"tessera/owner/1\n{run_id}\n{fingerprint(authority)}".encode()


def post_genesis(store: Store, genesis: Genesis, endorsement: bytes) -> None:
    """Add the beginning of a run to a store, with its owner's signature of `endorsement_text`. Raises StoreError."""
    data = mailbox.document("genesis", {"genesis": genesis.to_dict(), "endorsement": endorsement.hex()})
    mailbox.post(store, mailbox.run_folder(genesis.run_id), [(GENESIS, data)])


class StoredRun:
    """A run whose owner has signed its beginning. Its settings count once `proves` is true of any decision.

    Raises ValueError if `data` is no such beginning.
    """

    def __init__(self, store: Store, data: bytes, signatures: Signatures) -> None:
        fields = mailbox.open_document("genesis", data)
        genesis = self.genesis = Genesis.from_dict(fields.take("genesis"))
        genesis.check()
        self.checkpoint = _CHECKPOINT.validate_python(genesis.all_settings["checkpoint"])
        self.owner = PublicKey.parse(self.checkpoint.owner)
        text = endorsement_text(genesis.run_id, genesis.authority)
        if not self.owner.has_signed(text, mailbox.binary(fields, "endorsement")):
            raise MalformedError("its owner has not signed it")
        self._proofs = DecisionProofs(genesis.run_id, signatures, self._has_removed, genesis.config_hash)
        self._store = store
        self._views = {0: (genesis.view, NO_ROSTER)}
        """Number -> a proven view, and the roster with which it began."""

    def _has_removed(self, message: RemoveVoters) -> bool:
        text = removal_text(self.genesis.run_id, message.view_number, message.voters)
        return self.genesis.owner_signed(text, message.signature)

    @cached_property
    def model(self) -> LayerShares:
        """The layers and stages of the run's model. Raises ValueError."""
        settings = self.genesis.all_settings
        model = _MODEL.validate_python(settings.get("model"))
        return LayerShares.of(model, _LAYOUT.validate_python(settings.get("layout")))

    @property
    def published(self) -> list[NamedManifest]:
        """The checkpoints that the run names in `serve.published` and `serve.versions`. Raises ValueError."""
        serve = self.genesis.settings.get("serve", {})
        versions = ServeConfig(versions=list(map(str, serve.get("versions", ())))).numbered_versions
        found = filter(None, [PublishedCheckpoint.parse(str(serve.get("published", ""))), *versions.values()])
        return [(one.id.timeline, one.id.commit, bytes.fromhex(one.manifest)) for one in found]

    def proves(self, proven: ProvenDecision) -> bool:
        """Whether a quorum of a view that follows from the first one has signed a decision. Raises StoreError."""
        return self.proven_decision(proven) is not None

    def proven_decision(self, proven: ProvenDecision) -> Decision | None:
        """Return the whole decision, also given its head, if the run `proves` it; else None. Raises StoreError."""
        number = proven.proof.view_number
        if number > 0 and number not in self._views:
            self._follow(number)
        if number not in self._views:
            return None
        view, base = self._views[number]
        decision = proven.decision
        if decision.thin is not None:
            try:
                decision = restored(decision, roster_for(decision, {base.digest: base}.get))
            except (RosterUnknownError, *UNREADABLE):  # anybody may have put it there
                return None
        is_wrong = DecisionChain(self._proofs, view).follow(replace(proven, decision=decision))
        return None if is_wrong else decision

    def _follow(self, last: int) -> None:
        folder = mailbox.run_folder(self.genesis.run_id)
        paths = dict[str, list[str]]()
        for path in mailbox.listed(self._store, folder):
            paths.setdefault(path[: len(f"{folder}/{view_prefix(0)}")], []).append(path)
        first = max(number for number in self._views if number < last)
        for number in range(first, last):
            files = (mailbox.read(self._store, path) for path in paths.get(f"{folder}/{view_prefix(number)}", ()))
            ending = (one.proven for one in _parsed(files) if one.proven.proof.view_number == number)
            changes = (self.proven_decision(proven) for proven in ending if proven.decision.view_number == number + 1)
            change = next(filter(None, changes), None)
            if change is None:
                return
            self._views[number + 1] = (change.view, change.roster)
            if change.reserved and number % KEPT_VIEW_INTERVAL:
                del self._views[number]


_parse_small_proof = lru_cache(maxsize=1024)(StoredProof.parse)


def _parsed(files: Iterator[bytes]) -> Iterator[StoredProof]:
    for data in files:
        with contextlib.suppress(MalformedError):  # anybody may have put it there
            parse = _parse_small_proof if len(data) <= SMALL_PROOF_BYTES else StoredProof.parse
            yield parse(data, allows_head=True)


def proving_run(runs: Iterable[StoredRun], proven: ProvenDecision) -> tuple[StoredRun, Decision] | None:
    """Return the first of the runs that proves a decision or its head, and the whole decision. Raises StoreError."""
    for run in runs:
        if (decision := run.proven_decision(proven)) is not None:
            return run, decision
    return None


class StoredRuns:
    """The runs in a store. Each file is read once. All methods raise StoreError."""

    def __init__(self, store: Store, signatures: Signatures | None = None) -> None:
        self.store = store
        self.signatures = signatures or Checker()
        self._runs: dict[str, StoredRun | None] = {}
        """Path -> the run that is stored there."""

    def named(self, run_id: str) -> list[StoredRun]:
        """Return the runs of an id. A resume with the same invitation has the same one."""
        try:
            paths = mailbox.listed(self.store, mailbox.run_folder(checked_name(run_id, "The run id")), GENESIS)
        except UnusableFolderError:  # of a forged manifest or request
            return []
        for path in paths:
            if path not in self._runs:
                data = mailbox.read(self.store, path)
                try:
                    self._runs[path] = StoredRun(self.store, data, self.signatures)
                except ValueError, TypeError, AttributeError, RecursionError:  # anybody may have put it there
                    self._runs[path] = None
        return [run for path in paths if (run := self._runs[path]) is not None and run.genesis.run_id == run_id]

    def has_run(self, run_id: str, owner: str) -> bool:
        """Whether the store has a run of this id that the person with this public key owns."""
        return any(run.checkpoint.owner == owner for run in self.named(run_id))

    def naming(self, manifest: Manifest) -> tuple[StoredRun, Decision] | None:
        """Return the run of a sealed manifest, and the decision that names it or has a member that has signed it.

        Raises DamagedError if a decision names another manifest for this checkpoint.
        """
        assert manifest.seal is not None
        id = manifest.id
        own = bytes.fromhex(manifest.digest)
        found = None
        runs = [run for run in self.named(manifest.run) if run.checkpoint.owner == manifest.seal.owner]
        # Labs that change their cut have hundreds of runs, and each that is tried costs the check of its views.
        runs.sort(key=lambda run: (run.checkpoint.first_timeline > id.timeline, -run.checkpoint.first_timeline))
        for proof in _parsed(mailbox.contents(self.store, id.folder, PROOF)):
            if (proving := proving_run(runs, proof.proven)) is None:
                continue
            run, decision = proving
            named = {
                one for timeline, commit, one in decision.manifests if (timeline, commit) == (id.timeline, id.commit)
            }
            if named - {own}:
                raise DamagedError(id.manifest, f"is not the manifest that decision {decision.slot} of its run names")
            if named or (found is None and self._has_signed(run, proof, decision, manifest)):
                found = run, decision
        return found

    def _has_signed(self, run: StoredRun, proof: StoredProof, decision: Decision, manifest: Manifest) -> bool:
        """Whether the signer was a member when the commit existed. One that has left cannot sign later ones."""
        id = manifest.id
        timeline = timeline_of(decision.rollbacks, id.commit, run.checkpoint.first_timeline)
        if decision.view.member(proof.signer) is None or decision.step < id.commit or timeline != id.timeline:
            return False
        return self.signatures.verify(proof.signer, manifest_text(manifest.run, manifest.digest), proof.signature)

    def doubt(self, manifest: Manifest, user: Callable[[], str]) -> DamagedError | None:
        """Return why a checkpoint may be a guest's forgery, so that it is used only if a user names it.

        user: returns the user's public key, empty without one.
        """
        if (owner := user()) and (manifest.seal is None or manifest.seal.owner != owner):
            older = catalog(self.store)
            seals = [one.manifest.seal for one in older if one.manifest is not None and one.id < manifest.id]
            own = [seal for seal in seals if seal is not None and seal.owner == owner]
            # A club's trustees may have given it another host since.
            later_owners = {charter.owner for seal in own[:1] for charter in charters_after(self.store, seal)}
            if own and (manifest.seal is None or manifest.seal.owner not in later_owners):
                return DamagedError(manifest.id.manifest, "is not sealed for you, as older checkpoints there are")
        try:
            is_proven = manifest.seal is None or self.naming(manifest) is not None
        except DamagedError as error:
            return error
        return None if is_proven else DamagedError(manifest.id.manifest, UNPROVEN)
