"""What a participant of a sealed run does beyond writing its parts: it leaves proofs, and asks trustees for keys."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any

from actors.interface.serve_config import PublishedCheckpoint
from actors.interface.spec import ParticipantSpec
from actors.participant.keeping_driver import KeepingDriver
from actors.participant.packed_decisions import packed
from actors.run_events.base import RunEvent
from actors.run_events.checkpoints import KeepersAwaited, TrusteesAwaited
from actors.sealing.events import ProofNotStored
from actors.sealing.stored_proofs import StoredProof, as_stored, manifest_text, post_proof, post_views
from actors.steps.consensus.decision import NamedManifest
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.shared import effects, events
from actors.steps.shared.checkpoint_rules import has_store
from actors.steps.shared.named_manifests import known_manifests
from actors.steps.shared.step_state import StepContext
from checkpoint import mailbox
from checkpoint.format.errors import CheckpointError, SealedError, StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.strict_json import MalformedError
from checkpoint.kept import WISHES, data_files
from checkpoint.load import load_named_manifest
from checkpoint.mailbox import PROOF
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.requests import Answers, KeyRequest
from checkpoint.sealing.shares import KeySet
from checkpoint.sealing.stored_keys import load_first_keys, load_keys
from checkpoint.storage.store import Store
from sharding.extensions import Hook
from sharding.plan.layer_shares import LayerShares

POSTERS = 2
"""Members that store each proof. A gap in the changes of view would make all later decisions unprovable."""
MAX_UNPOSTED = 256
NEWEST_REQUEST = ""

# Between two looks for answers; it grows with the wait.
FIRST_POLL_S = 0.2
LAST_POLL_S = 5.0

COPY_S = 1800.0
"""After this time the protocol is told, so that its own timeout begins anew. Files that have arrived stay."""
QUIET_S = 15.0
"""Time that trustees have before the user hears of them."""
MAX_ASKING = 32
"""This many of a process's requests stay on the members' disks. It waits for at most one for each version it holds."""
ASK_AGAIN_S = 4.0
"""If a club's trustees change during a request, their shares do not fit. It is repeated then, ever more rarely."""
_RESUMES_OTHER_CUTS: Hook[Callable[[ParticipantSpec], bool]] = Hook("actors", "participant_hooks", "resumes_other_cuts")
"""Whether the resumed checkpoint may have been written with other stages."""


@dataclass(eq=False, repr=False)
class SealedStore:
    """Calls to the store run in threads, beside the event loop."""

    spec: ParticipantSpec
    context: StepContext
    sign: Callable[[bytes], bytes]
    tell: Callable[[events.Event], None]
    """Takes events for the protocol."""
    report: Callable[[RunEvent], None]
    """Called with events for the user."""
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    keeping: KeepingDriver | None = field(default=None, kw_only=True)
    """The driver of the keeping protocol, in a run whose members keep its checkpoints."""
    _views: dict[int, ProvenDecision] = field(default_factory=dict)
    """Changes of view that this participant has still to store, by slot."""
    _named: NamedManifest | None = None
    """The newest manifest that a decision has named."""
    _last_posted: tuple[ProvenDecision, ...] = field(default=(), init=False)
    """The change of view on which the next one builds. The protocol may forget it while the store fails."""
    _posted_slot: int = -1
    _posting: asyncio.Lock = field(default_factory=asyncio.Lock)
    _fetches: int = 0
    _asking: list[str] = field(default_factory=list, kw_only=True)
    """The wishes for the answers to this process's requests."""
    _answers: dict[str, Answers] = field(default_factory=dict)
    """The answers to the newest request, which new shards need not repeat. The key is the hash of a published one, else
    `NEWEST_REQUEST`."""

    # Proofs

    def decided(self, proven: ProvenDecision) -> None:
        """Store a decision that changes the view or names another manifest, if that is up to this participant."""
        newest = max(proven.decision.manifests, default=None)
        named = newest if newest != self._named else None
        self._named = newest
        if self._views or ((proven.changes_view or named) and self._posts()):
            for one in (*self.context.proofs.view_changes, proven):
                if one.changes_view and one.decision.slot > self._posted_slot and len(self._views) < MAX_UNPOSTED:
                    self._views[one.decision.slot] = one
            if named or not self._posting.locked():
                self.spawn(self._post(proven, named))

    def _posts(self) -> bool:
        context = self.context
        if context.view.member(context.me.peer_id) is None:
            may_post = context.absence.posts_while_catching_up and not context.setup.ticket
            return may_post and has_store(context, context.me.peer_id)
        here = (one.peer_id for one in context.view.members if one.peer_id in context.peers.reachable)
        able = (peer for peer in here if self.keeping is not None or has_store(context, peer))
        return context.me.peer_id in islice(able, POSTERS)

    async def _post(self, proven: ProvenDecision, named: NamedManifest | None) -> None:
        """Write the proofs of decisions to the store.

        After a failure, the next decision tries the changes of view again.
        """
        async with self._posting:
            try:
                while views := dict(self._views):
                    await asyncio.to_thread(self._post_views, tuple(views.values()))
                    self._posted_slot = max(self._posted_slot, *views)
                    self._views = {slot: one for slot, one in self._views.items() if slot not in views}
                if named is not None:
                    await asyncio.to_thread(self._post_named, CheckpointId(*named[:2]), proven)
            except StoreError as error:
                if proven.changes_view or named:
                    self.report(ProofNotStored(self.spec.name, str(error)))

    def _post_views(self, views: tuple[ProvenDecision, ...]) -> None:
        settings = self.spec.checkpoint
        earlier = (*self._last_posted, *self.context.proofs.view_changes)
        post_views(Store.open(settings.url or settings.resume), self.spec.run_id, views, earlier)
        if settings.url and settings.resume not in ("", settings.url):  # for a rollback to the first checkpoint
            with contextlib.suppress(StoreError):
                if mailbox.TRUST in (first := Store.open(settings.resume)).folders():
                    post_views(first, self.spec.run_id, views, earlier)
        self._last_posted = views[-1:]

    def _post_named(self, id: CheckpointId, proven: ProvenDecision) -> None:
        if (store := Store.open(self.spec.checkpoint.url)).exists(id.manifest):
            post_proof(store, id, StoredProof(as_stored(proven, self.context.proofs.view_changes)))

    def manifest_signer(self) -> Callable[[Store, Manifest], None]:
        """Return a function for a thread, which stores this member's signature of a manifest. It raises StoreError."""
        proven = self._proven
        views = self.context.proofs.view_changes
        me = self.context.me.peer_id

        def sign(store: Store, manifest: Manifest) -> None:
            post_views(store, manifest.run, [one for one in views if one.decision.slot > self._posted_slot], views)
            signature = self.sign(manifest_text(manifest.run, manifest.digest))
            post_proof(store, manifest.id, StoredProof(as_stored(proven, views), me, signature))

        return sign

    async def announce_signed(self, manifests: Iterable[NamedManifest]) -> None:
        """Announce the listed checkpoints whose writers were lost before the run heard of them. Raises StoreError.

        A member's signature in the store is worth as much as its announcement. Without this the run could neither use
        such a checkpoint nor write it again.
        """
        context = self.context
        for timeline, commit, digest in sorted(manifests):
            if (timeline, commit) in known_manifests(context) or (timeline, commit) < context.saved.newest_checkpoint:
                continue
            proofs = await asyncio.to_thread(self._stored_proofs, CheckpointId(timeline, commit))
            members = {*context.view.peers, *context.decision.holders}
            members -= {*context.decision.convicted, *context.decision.liars_removed}
            text = manifest_text(self.spec.run_id, digest.hex())
            if context.may_exist((timeline, commit)) and any(
                one.signer in members and context.proofs.has_signed(one.signer, text, one.signature) for one in proofs
            ):
                self.tell(events.CheckpointCommitted(timeline, commit, digest))

    def _stored_proofs(self, id: CheckpointId) -> list[StoredProof]:
        proofs = []
        for data in mailbox.contents(Store.open(self.spec.checkpoint.url), id.folder, PROOF):
            with contextlib.suppress(MalformedError):  # anybody may have put it there
                proofs.append(StoredProof.parse(data, allows_head=True))
        return proofs

    @property
    def _proven(self) -> ProvenDecision:
        return ProvenDecision(self.context.decision, self.context.proofs.newest)

    # Keys

    def fetch(self, effect: effects.FetchCheckpoint, load: Callable[[effects.FetchCheckpoint], None]) -> None:
        """Get the keys of this stage, and give the effect with them to `load`; or answer it."""
        self._fetches += 1
        self.spawn(self._fetch(effect, load, self._fetches))

    async def _fetch(
        self, effect: effects.FetchCheckpoint, load: Callable[[effects.FetchCheckpoint], None], number: int
    ) -> None:
        def is_awaited() -> bool:
            return number == self._fetches and self.context.timeouts.is_running(("fetch",))

        def is_needed() -> bool:
            return is_awaited() and self.context.step == effect.commit

        place = (effect.timeline, effect.commit)
        settings = self.spec.checkpoint
        named = settings.resume_manifest if effect.first else known_manifests(self.context).get(place, b"").hex()
        answer: events.Event = events.KeysNotGiven()
        try:
            store = await asyncio.to_thread(Store.open, settings.resume if effect.first else settings.url)
            if not await self._is_copied(store, CheckpointId(*place), named, is_needed):
                if is_awaited():
                    self.tell(answer)
                return
            manifest = await asyncio.to_thread(load_named_manifest, store, CheckpointId(*place), named)
            keys = () if manifest.seal is None else await self._keys(store, manifest, effect.first, is_needed)
            if keys is not None and is_awaited():
                load(replace(effect, manifest=named, keys=keys))
                return
        except StoreError as error:
            answer = events.CheckpointUnusable(*place, f"the store fails: {error}", damaged=False)
        except ValueError as error:
            answer = events.CheckpointUnusable(*place, str(error), damaged=not isinstance(error, SealedError))
        if is_awaited():
            self.tell(answer)

    async def published_keys(
        self, published: PublishedCheckpoint, is_awaited: Callable[[], bool]
    ) -> tuple[bytes, ...] | None:
        """Get the files and the keys of this stage of `serve.published`. Raises CheckpointError.

        Returns None if they have not come in time, or are not awaited any more.
        """
        store = await asyncio.to_thread(Store.open, self.spec.checkpoint.resume)
        if not await self._is_copied(store, published.id, published.manifest, is_awaited):
            return None
        manifest = await asyncio.to_thread(load_named_manifest, store, published.id, published.manifest)
        return await self._keys(store, manifest, False, is_awaited, is_published=True)

    async def _is_copied(self, store: Store, id: CheckpointId, named: str, is_awaited: Callable[[], bool]) -> bool:
        """Fetch this stage's files from the members that keep them. Return False if the protocol is to ask again.

        Raises CheckpointError if nobody has them, and an older checkpoint is whole.
        """
        if (keeping := self.keeping) is None:
            return True
        stage = self.context.me.stage
        clock = asyncio.get_running_loop().time
        began = clock()
        paths = [id.manifest]
        is_told = False
        with contextlib.ExitStack() as needed:
            while is_awaited() and clock() - began < COPY_S:
                if keeping.has(paths) and len(paths) > 1:
                    return True
                if keeping.has(paths):
                    with contextlib.suppress(CheckpointError):  # the one that the run has named will replace it
                        manifest = await asyncio.to_thread(load_named_manifest, store, id, named)
                        stages = manifest.stages
                        sources = await asyncio.to_thread(self._sources, store, manifest)
                        paths += [f"{id.stage(one.stage)}/{part.index_file}" for one in stages for part in one.parts]
                        for source in sources:
                            needed.enter_context(keeping.needing(id, source))
                            paths += [path for part in stages[source].parts for path in data_files(id, source, part)]
                # A club that only serves starts again with an earlier checkpoint. A training run cannot change its
                # start.
                has_way_back = not self.spec.trains or id != self.spec.checkpoint.resumed
                if has_way_back and keeping.is_given_up(id) and not keeping.is_offered(paths):
                    raise CheckpointError(f"no member that is present has a good copy of stage {stage} of {id.folder}.")
                if not is_told and clock() - began > QUIET_S and not keeping.is_offered(paths):
                    is_told = True
                    self.report(KeepersAwaited(self.spec.name, id.commit, stage))
                await asyncio.sleep(min(LAST_POLL_S, max(FIRST_POLL_S, (clock() - began) / 50)))
        return False

    def _sources(self, store: Store, manifest: Manifest) -> list[int]:
        """Return the stages of a checkpoint that have this participant's layers. Raises CheckpointError."""
        stage = self.context.me.stage
        is_resumed = manifest.id == self.spec.checkpoint.resumed
        if not (is_resumed and any(resumes(self.spec) for resumes in _RESUMES_OTHER_CUTS.all())):
            return [stage]
        layers = LayerShares.of(self.spec.model, self.spec.layout).layers([stage])
        indexes = [key.index for key in load_first_keys(store, manifest).of_layers(layers).keys]
        folders = {index.rpartition("/")[0] for index in indexes}
        return [one.stage for one in manifest.stages if manifest.id.stage(one.stage) in folders]

    async def _keys(
        self,
        store: Store,
        manifest: Manifest,
        first: bool,
        is_awaited: Callable[[], bool],
        *,
        is_published: bool = False,
    ) -> tuple[bytes, ...] | None:
        """Return None if the run has gone on, or if a rollback is to ask again. Raises CheckpointError."""
        context = self.context
        clock = asyncio.get_running_loop().time
        limit_s = self.spec.checkpoint.trustee_timeout_s
        layers = LayerShares.of(self.spec.model, self.spec.layout).layers([context.me.stage])
        wanted = (await asyncio.to_thread(load_keys, store, manifest)).of_layers(layers)
        request_key = manifest.digest if is_published else NEWEST_REQUEST
        answers = self._answers.get(request_key)
        if answers is not None and (answers.wanted != wanted or (answers.refusals and not answers.is_complete)):
            answers = None
        began = clock()
        told = ""
        again_s = ASK_AGAIN_S
        awaits_people = context.absence.awaits_trustees
        begins_run = first and not (context.decision.rollbacks or awaits_people)
        while is_awaited():
            waited_s = clock() - began
            if answers is not None and answers.has_wrong_shares and awaits_people and waited_s >= again_s:
                wanted = (await asyncio.to_thread(load_keys, store, manifest)).of_layers(layers)
                answers = None
                again_s = 2 * waited_s
            may_ask = context.proofs.newest.votes and context.setup.admits(context.me.peer_id, context.me.stage)
            if answers is None and may_ask and (first or context.view.member(context.me.peer_id)):
                answers = self._answers[request_key] = await self._ask(store, manifest, wanted)
            if answers is not None:
                with contextlib.suppress(StoreError):  # the next look may reach it
                    await asyncio.to_thread(answers.collect, store)
                if answers.is_complete:
                    return await asyncio.to_thread(answers.keys)
            why = "no decision has admitted this participant yet" if answers is None else str(answers)
            is_refused = answers is not None and answers.is_refused
            if answers is not None and answers.is_damaged:
                raise CheckpointError(f"the trustees do not open checkpoint {manifest.id.folder}: {why}.")
            if begins_run and (is_refused or waited_s >= limit_s):
                raise SealedError(f"it is sealed, and after {waited_s:.0f} s {why}. See `tessera trustee run`.")
            if why != told and (is_refused or waited_s >= min(QUIET_S, limit_s)):
                off = 0
                if awaits_people and answers is not None and not answers.refusals:
                    off = wanted.terms.threshold - len(answers.shares)
                self.report(TrusteesAwaited(self.spec.name, manifest.id.commit, told := why, off, awaits_people))
            if waited_s >= limit_s:
                break
            await asyncio.sleep(min(LAST_POLL_S, max(FIRST_POLL_S, waited_s / 10)))
        return None

    async def _ask(self, store: Store, manifest: Manifest, wanted: KeySet) -> Answers:
        reply_key = PrivateKey("reply")
        run = self.spec.run_id
        views = self.context.proofs.view_changes
        me = self.context.me.peer_id
        decision = packed(as_stored(self._proven, views))
        request = KeyRequest(manifest.id, manifest.digest, me, reply_key.public, run, decision).signed(self.sign)
        await asyncio.to_thread(post_views, store, run, views)
        await asyncio.to_thread(self._post_request, store, request)
        if self.keeping is not None:
            self.keeping.wake()
        return Answers(request, reply_key, wanted)

    def _post_request(self, store: Store, request: KeyRequest) -> None:
        """Leave a request for keys in the store.

        On the members' disks, a request and its answers stay only while this process may read them.
        """
        prefix = ""
        if self.keeping is not None:
            prefix = f"ask-{request.code}-"
            asked = self._asking
            self._asking = [*asked[-MAX_ASKING:], mailbox.ASKING + request.code]
            store.create(mailbox.ASKING + request.code, b"1")
            if not self.spec.mesh.hands_over:  # there, a lab's participants share the folder, and its command tidies it
                asked = [path for path in store.files(WISHES) if path.startswith(mailbox.ASKING)]
            store.delete({*asked} - {*self._asking})
        mailbox.post(store, mailbox.REQUESTS, [(prefix, request.to_bytes())])
