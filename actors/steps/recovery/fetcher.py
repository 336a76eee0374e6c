"""Brings a replica that is behind up to date: it fetches the state of one commit, and the average of each later one.

The replica sends a `StateRequest` to others of its stage, the *providers* (`provider.py`). They answer with *offers*,
which list the hashes of the chunks, and it requests the chunks from several of them at once. It applies the averages
again, which gives the same bits as applying them in time. Once it holds the parameters of the step, it can work, or get
a vote. In an open run, *founders* are the trusted members, *holders* the founders that keep a stage's state, and
*contributors* the untrusted members.

    StateRequest ─> StateOffer (state of commit 7), StateOffer (average 8), ... ─> ChunkRequest ─> StateChunk
        ─> the state is complete on the disk: LoadState ─> each complete average, in order: ApplyUpdate

A replica that has missed only a few commits is offered just their averages. Holders, in the code `history_keepers`,
keep several averages for that purpose. The `context.recovery` flags read here are set only in a run with holders.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial

from actors.run_events.parameters import FetchOutrun, ParametersDiffer, StateFetched, TransferDamaged
from actors.steps.averaging.formats import AverageFormat, format_of_step
from actors.steps.recovery.chunk_fetch import AverageFetch, ChunkFetch, RoundedFetch, Transfers
from actors.steps.recovery.chunking import Chunking, state_chunk_size
from actors.steps.recovery.deadlines import await_load
from actors.steps.recovery.transfer_messages import (
    ChunkRequest,
    ChunkUnavailable,
    StateChunk,
    StateMismatch,
    StateOffer,
    StateRequest,
    TransferKind,
)
from actors.steps.recovery.weight_transfer import WeightFetcher
from actors.steps.shared.arrays import Chunk, average_digest, chunk_size, is_checksum
from actors.steps.shared.effects import ApplyUpdate, DeleteSnapshot, LoadState, StoreChunk
from actors.steps.shared.events import ChunkStored, ShardsReady, StateLoaded, StateNotLoaded
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.parameter_hashes import note_hash
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.shard_jobs import Tensors
from actors.steps.shared.step_state import StepContext

# A home receives about ten times as fast as it sends, and a provider's uplink also carries its microbatches. So a
# newcomer to a large stage asks more replicas, but leaves half of them to other newcomers.
MAX_AHEAD = 16
"""The most averages that are buffered until they can be applied. With more, the fetch restarts with a newer state."""
REQUEST_HEARTBEATS = 5
"""Heartbeats without an offer after which the request is repeated. The interval doubles each time."""


class StateFetcher(Part):
    """Brings this participant's shards to the run's present commit, from the other replicas of its stage.

    It starts by itself when parameters are missing: after a join, a restart of the shards or a missed commit. Snapshots
    and checkpoints are tried first. It fetches one state in chunks from several replicas, loads it, and then
    applies the averages of the commits that were made meanwhile. The run does not wait for that.

    Each chunk is checked against the hash in its offer, and the loaded state against the offered hash of the
    parameters. Damage is reported and fetched again. Senders of a bad chunk or average are avoided if there are others;
    those of a state with the wrong hash are not. It never gives up or raises: it asks until the parameters are here.

    In a run with holders, a founder asks only founders. A contributor also asks other contributors, for their uplinks,
    but fetches from them only what a founder has offered with the same hashes.

    Args:
        context: shared state.
        weights: is notified when the shards are ready, and when the parameters differ from a replica's.
    """

    def __init__(self, context: StepContext, weights: WeightFetcher | None = None) -> None:
        super().__init__(context)
        self._weights = weights or WeightFetcher(context)
        self.state_length = 0
        self.gradient_length = 0
        self._asking = False
        self._asked = 0
        """The number of requests since the parameters were last complete."""
        self._asked_only_keepers = False
        self._outrun = False
        """Whether the user was told that steps come faster than they are fetched."""
        self._bad: set[str] = set()
        """The providers that have sent something damaged. They are avoided until the state is complete."""
        self._unconfirmed: dict[str, deque[StateOffer]] = {}
        """Contributor that was asked -> its newest offers that no founder has made yet."""
        self._transfers = Transfers()
        self._busy: ChunkFetch | None = None
        """The state or average that the shards are loading or applying now."""

    def shards_ready(self, event: ShardsReady) -> None:
        """Note the lengths of a state and of an average, against which offers are checked."""
        self.state_length = event.state_length
        self.gradient_length = event.gradient_length
        self._weights.shards_ready(event)

    # Asking

    def peer_up(self, peer: str) -> None:
        """Ask for what is missing, since the new peer may be a replica that has it."""
        self.seek()

    def parameters_missing(self) -> None:
        """Begin to fetch the parameters."""
        self.seek()

    def seek(self) -> None:
        """Ask the replicas for what is missing, unless they were asked."""
        context = self._context
        if self._here() or not context.held.built or self._busy is not None or self._asking or context.step < 0:
            return
        if context.custody.snapshot_to_replay() is None:
            self._ask()

    def _here(self) -> bool:
        """Whether the step's parameters are in the shards, or on their way without a fetch."""
        context = self._context
        return context.ready or context.held.restoring or context.held.applying is not None

    def _ask(self) -> None:
        """Ask all replicas of this stage; in a large mesh a few, and others the next time."""
        context = self._context
        providers = self._able()
        keepers = context.custody.history_keepers(providers)
        # Only holders keep more than the newest average. So a replica that has missed several commits first asks them
        # alone, since all others would export their whole state in vain.
        held = context.held.commit
        has_missed_several = 0 < held < context.step and held + context.setup.rounds.length(held) < context.step
        self._asked_only_keepers = bool(keepers) and has_missed_several and not self._asked
        if self._asked_only_keepers:
            providers = keepers
        else:
            providers = context.mesh.state_providers(providers, context.custody.always_asked(providers), self._asked)
        if not providers:
            context.timeouts.after(context.now, ("catchup",), context.setup.heartbeat_s, "")
            return
        self._asking = True
        seconds = min(
            context.timeouts.timeout("catchup"),
            REQUEST_HEARTBEATS * context.setup.heartbeat_s * 2.0 ** min(self._asked, 32),
        )
        self._asked += 1
        text = f"{context.me.name} asked {context.names(providers)} for commit {context.step} and got nothing"
        context.timeouts.after(context.now, ("catchup",), seconds, text)
        self._unconfirmed = {
            peer: deque(maxlen=MAX_AHEAD) for peer in providers if not context.custody.is_trusted_source(peer)
        }
        for peer in providers:
            context.send(peer, StateRequest(context.held.commit, self._oldest_useful()))

    def _oldest_useful(self) -> int:
        """Return the oldest commit whose state a provider may offer; -1 for any.

        In a run with holders all have to offer the same state, since a contributor's offer counts only if a founder has
        made it, too.
        """
        if not self._context.recovery.fetches_newest_state:
            return -1
        state = self._transfers.state
        return self._context.step if state is None else state.offer.commit

    def _able(self) -> list[str]:
        """Return the replicas to ask. Those that sent something damaged are left out as long as there are others."""
        context = self._context
        replicas = [member.peer_id for member in context.view.replicas(context.me.stage)]
        able = [peer for peer in replicas if peer in context.peers.reachable and peer != context.me.peer_id]
        trusted = [peer for peer in able if context.custody.is_trusted_source(peer)]
        chosen = [peer for peer in trusted if peer not in self._bad] or trusted
        if chosen:
            chosen += [peer for peer in context.custody.chunk_helpers(able) if peer not in self._bad]
        return chosen

    @on_timer("catchup")
    def overdue(self, timer: str, text: str) -> None:
        """Drop the providers that have not delivered in time, and ask again for all that is missing."""
        self._asking = False
        self._context.timeouts.cancel(("catchup",))
        self._transfers.without_silent_providers()
        self.seek()
        self._next()

    def peer_lost(self, peer: str) -> None:
        """Stop fetching from a lost peer, and ask again if no provider is left."""
        self._transfers.without(peer)
        if self._asking and not self._transfers.provided:
            self._asking = False
            self.seek()
        self._next()

    # What is offered

    @on_message(StateOffer)
    def offer(self, peer: str, offer: StateOffer) -> None:
        """Begin to fetch an offered state or average if it is needed, or add its sender as a further provider."""
        context = self._context
        chunking = self._chunking(offer)
        abandoned = offer.timeline != context.timeline_of(offer.commit)
        needed = not self._here() and offer.commit > context.held.commit and not abandoned
        fits = chunking.fits(offer.chunks) and 0 < offer.length <= context.setup.longest_round
        if not needed or not fits or peer not in self._able():
            context.ignore("an offer that is not needed, or does not fit")
            return
        if not context.custody.is_trusted_source(peer):
            self._offer_of_contributor(peer, offer)
            return
        leads_on = offer.part is TransferKind.AVERAGE and 0 <= context.held.commit == offer.commit - offer.length
        if leads_on and context.recovery.avoids_slow_transfers:
            self._transfers.state = None  # a founder that lacks this average may have offered its whole state first
        if offer.part is TransferKind.STATE:
            self._offer_state(peer, offer, chunking)
        elif (state := self._transfers.state) is None or offer.commit > state.offer.commit:
            format_ = self._format(offer)
            averages = self._transfers.averages
            if offer.commit not in averages and format_.rounds:
                averages[offer.commit] = RoundedFetch(offer, format_, context.now)
            elif offer.commit not in averages:
                averages[offer.commit] = AverageFetch(offer, chunking, context.now)
            self._join_in(averages[offer.commit], peer, offer)
        self._confirm_offers()
        self._next()

    def _offer_of_contributor(self, peer: str, offer: StateOffer) -> None:
        """Use a contributor's offer only once a founder has offered the same, since its hashes are not trusted."""
        if (fetch := self._transfers.find(offer.part, offer.commit)) is not None:
            self._join_in(fetch, peer, offer)
            self._next()
        elif peer in self._unconfirmed:
            self._unconfirmed[peer].append(offer)

    def _confirm_offers(self) -> None:
        """Add the contributors that have offered the same before a founder did."""
        for peer, offers in self._unconfirmed.items():
            for offer in list(offers):
                fetch = self._transfers.find(offer.part, offer.commit)
                if fetch is not None and peer not in self._bad and peer in self._context.peers.reachable:
                    offers.remove(offer)
                    self._join_in(fetch, peer, offer)

    def _offer_state(self, peer: str, offer: StateOffer, chunking: Chunking) -> None:
        """Begin to fetch an offered state, or add its provider to the fetch under way."""
        current = self._transfers.state
        if self._busy is not None or self._replays():
            return
        # A newer state replaces the one being fetched, unless chunks of that have arrived and it still has providers.
        if current is None or (offer.commit > current.offer.commit and not (current.begun and current.providers)):
            others = [] if current is None else current.providers
            fetch = ChunkFetch(offer, chunking, self._context.now)
            self._transfers.begin_state(fetch)
            self._join_in(fetch, peer, offer)
            if self._asked_only_keepers:  # it needs a state after all, with which others can help
                self._ask()
            for other in others:  # they offered an earlier commit, and will hold this one in a moment
                self._context.send(other, StateRequest(-1, offer.commit))
        elif offer.commit == current.offer.commit:
            self._join_in(current, peer, offer)
        elif offer.commit < current.offer.commit and not self._context.recovery.fetches_newest_state:
            # Otherwise it was asked for the newest state already, and would only repeat its offer.
            self._context.send(peer, StateRequest(-1, current.offer.commit))

    def _replays(self) -> bool:
        """Whether averages that lead on from the held parameters can be fetched, so that no state is needed."""
        fetch = self._transfers.following(self._context.held.commit)
        return fetch is not None and bool(fetch.providers)

    def _join_in(self, fetch: ChunkFetch, peer: str, offer: StateOffer) -> None:
        """Add a provider of the same values."""
        if not fetch.same(offer):
            self._report_damage(offer.commit, f"the {offer.part}, which differs from what others offer,", [peer])
        elif peer not in fetch.providers:
            fetch.providers.append(peer)

    @on_message(ChunkUnavailable)
    def chunk_unavailable(self, peer: str, message: ChunkUnavailable) -> None:
        """A replica has withdrawn its offer. Begin again if nobody else provides what is needed."""
        if (fetch := self._transfers.find(message.part, message.commit)) is not None:
            fetch.without(peer)
        is_cut_off = fetch is not None and fetch is self._transfers.state and not fetch.providers
        if not self._transfers.provided or (is_cut_off and self._context.custody.spares_disks):
            self._restart()
        self._next()

    @on_message(StateChunk)
    def chunk(self, peer: str, message: StateChunk, tensors: Tensors) -> None:
        """Check an arrived chunk: that of an average in memory, and that of a state while it is written to the disk."""
        context = self._context
        values = tensors[0]
        fetch = self._transfers.find(message.part, message.commit)
        if fetch is None:
            context.ignore("a chunk that was not requested")
        elif not fetch.misses(message.chunk):
            self._checked(peer, fetch, message.chunk, intact=True)
        elif not fetch.fits(message.chunk, values):
            self._checked(peer, fetch, message.chunk, intact=False)
        elif isinstance(fetch, AverageFetch):
            self._write(peer, fetch, message.chunk, values)
        else:
            digest = fetch.offer.chunks[message.chunk]
            context.out.append(StoreChunk(message.commit, message.chunk, fetch.chunk_size, digest, values, peer))

    def _write(self, peer: str, fetch: AverageFetch, chunk: int, values: Chunk) -> None:
        """Check and copy a chunk of an average, in a thread if it is large.

        Further copies of that chunk wait, so that no thread still writes to the average when it is applied.
        """
        if chunk in fetch.writing:
            fetch.writing[chunk][peer] = values
            return
        fetch.writing[chunk] = {}
        work = partial(fetch.write, chunk, values)
        self._context.compute(self, values, work, partial(self._written, peer, fetch, chunk))

    def _written(self, peer: str, fetch: AverageFetch, chunk: int, is_intact: bool) -> None:
        copies = fetch.writing.pop(chunk)
        if fetch is not self._transfers.averages.get(fetch.offer.commit):
            return  # it was requested for an earlier offer
        if is_intact:
            fetch.add(chunk)
        self._checked(peer, fetch, chunk, intact=is_intact)
        for sender, values in copies.items():
            self.chunk(sender, StateChunk(fetch.offer.part, fetch.offer.commit, chunk), (values,))

    @on_event(ChunkStored)
    def stored(self, event: ChunkStored) -> None:
        """Count a chunk of a state that is now on the disk, or blame its sender if its hash was wrong."""
        fetch = self._transfers.find(TransferKind.STATE, event.commit)
        if fetch is not None and not fetch.misses(event.chunk):
            self._ask_for_last_chunk(event.peer, fetch)
        if fetch is None or not fetch.misses(event.chunk) or fetch.offer.chunks[event.chunk] != event.digest:
            return  # it was requested for an earlier offer
        if event.intact:
            fetch.add(event.chunk)
        self._checked(event.peer, fetch, event.chunk, intact=event.intact)

    def _checked(self, peer: str, fetch: ChunkFetch, chunk: int, *, intact: bool) -> None:
        """Request what follows; after a damaged chunk, from other replicas."""
        if not intact:
            self._report_damage(fetch.offer.commit, f"chunk {chunk} of the {fetch.offer.part}", [peer])
            self._refuse(peer)
        elif self._has_base():
            self._context.timeouts.restart(self._context.now, ("catchup",))
        self._next()
        self._ask_for_last_chunk(peer, fetch)

    def _ask_for_last_chunk(self, peer: str, fetch: ChunkFetch) -> None:
        """Let a provider that is done send what a slower one still owes."""
        if self._context.recovery.avoids_slow_transfers and (chunk := fetch.ask_again(peer)) is not None:
            self._context.send(peer, ChunkRequest(fetch.offer.part, fetch.offer.commit, chunk))

    def _has_base(self) -> bool:
        """Whether there will be parameters to apply fetched averages to. If not, an offer was lost."""
        state = self._transfers.state
        return (state is not None and bool(state.providers)) or self._busy is not None or self._replays()

    def _report_damage(self, commit: int, what: str, peers: Sequence[str]) -> None:
        providers = tuple(self._context.name(peer) for peer in peers)
        self._context.notify(TransferDamaged(commit, what, providers))

    def _refuse(self, peer: str) -> None:
        self._bad.add(peer)
        self._transfers.without(peer)
        if not self._transfers.provided:
            self._restart()

    def _restart(self) -> None:
        """Drop everything that was fetched, and begin again."""
        self._transfers.clear()
        self._asking = False
        self._context.timeouts.cancel(("catchup",))
        self.seek()

    # What follows

    def _next(self) -> None:
        """Request more chunks, and load what is complete into the shards."""
        context = self._context
        state = self._transfers.state
        averages = self._transfers.averages
        for provider, request in self._transfers.requests(context.peers.reachable):
            context.send(provider, request)
        if self._busy is not None or context.held.applying is not None:
            return
        next_average = self._transfers.following(context.held.commit)
        if state is not None and state.complete:
            self._load(state)
        elif next_average is not None and next_average.complete:
            self._replay(next_average)
        elif len(averages) > MAX_AHEAD:
            if any(fetch.begun for fetch in self._transfers) and not self._outrun:
                self._outrun = True
                nbytes = self.gradient_length * context.setup.averaging.bits // 8
                context.notify(FetchOutrun(context.me.name, MAX_AHEAD, nbytes))
            self._restart()

    def _load(self, state: ChunkFetch) -> None:
        context = self._context
        self._transfers.state = None
        self._set_busy(state)
        providers = tuple(sorted(context.name(peer) for peer in state.providers))
        seconds = context.now - state.began
        context.notify(StateFetched(context.me.name, state.offer.commit, state.nbytes, seconds, providers))
        context.held.is_fresh = False
        context.held.commit = -1
        await_load(context)
        context.out.append(LoadState(state.offer.commit, is_checksum=is_checksum(state.offer.proof)))

    def _set_busy(self, fetch: ChunkFetch | None) -> None:
        self._busy = fetch
        self._context.held.loading = fetch is not None

    @on_event(StateLoaded)
    def loaded(self, event: StateLoaded) -> None:
        """Check the hash of the state that the shards have loaded, and continue with the averages."""
        self._check_loaded(event.commit, event.parameter_hash)
        self._context.parameters_changed()

    def _check_loaded(self, commit: int, parameter_hash: str) -> None:
        context = self._context
        state = self._busy
        self._set_busy(None)
        context.timeouts.done(context.now, ("load",))
        if state is None or parameter_hash != state.offer.proof:
            providers = state.providers if state is not None else []
            self._report_damage(commit, "the state, which does not match its advertised hash,", providers)
            self._weights.doubt()
            self._restart()
            return
        context.held.commit = commit
        note_hash(context, parameter_hash)
        self._next()

    @on_event(StateNotLoaded)
    def not_loaded(self, event: StateNotLoaded) -> None:
        """The fetched state could not be read back from the disk, so fetch it again."""
        if (state := self._busy) is not None:
            self._set_busy(None)
            self._context.timeouts.done(self._context.now, ("load",))
            self._report_damage(event.commit, f"the state, as it was stored here ({event.reason}),", state.providers)
            self._restart()

    def _replay(self, fetch: AverageFetch) -> None:
        """Apply a fetched average, after checking it against the decision if that is the newest one."""
        context = self._context
        offer = fetch.offer
        average = fetch.values
        decided = context.decision
        del self._transfers.averages[offer.commit]
        # Only the newest decision is at hand. If the average is of that commit, its hash and its update must be those
        # decided. An earlier average is checked only against its own offer.
        expected_digest = (
            decided.averages.get(context.me.stage, offer.proof) if decided.step == offer.commit else offer.proof
        )
        first_step = decided.record.step if decided.record is not None and not decided.finished else context.held.commit
        is_same_update = (decided.clip_factor, decided.codec_learns, decided.load_signs, first_step) == (
            offer.clip_factor,
            offer.codec_learns,
            offer.load_signs,
            context.held.commit,
        )
        other_update = decided.step == offer.commit and decided.averages and not is_same_update
        if average_digest(offer.chunks) != offer.proof or offer.proof != expected_digest or other_update:
            self._report_damage(offer.commit, "the average, which is not the decided one,", fetch.providers)
            self._bad |= set(fetch.providers)
            self._restart()
            return
        self._set_busy(fetch)
        context.timeouts.start(context.now, ("apply",), "apply", f"the shards of {context.me.name} did not apply")
        context.out.append(
            ApplyUpdate(
                context.held.commit, average, offer.clip_factor, offer.length, offer.codec_learns, offer.load_signs
            )
        )

    def applied(self, step: int, parameter_hash: str) -> bool:
        """Record that the shards have applied a fetched average; return False if none was expected."""
        if self._busy is None:
            return False
        commit = step + self._busy.offer.length
        self._set_busy(None)
        context = self._context
        context.timeouts.done(context.now, ("apply",))
        context.held.commit = commit
        context.held.parameter_hash = parameter_hash
        self._next()
        return True

    def state_mismatch(self, peer: str, message: StateMismatch) -> bool:
        """Fetch the parameters again if a peer says that they are wrong. Return whether they were dropped.

        A member believes only the leader, and a joiner any peer. A contributor is never believed about a founder.
        """
        context = self._context
        is_about_held = message.commit == context.held.commit and message.parameter_hash == context.held.parameter_hash
        to_be_believed = not context.paxos.is_admitted or peer == context.leader.peer_id
        has_say = context.trust.counts_against(peer, context.me.peer_id)
        to_be_believed &= has_say and context.custody.is_trusted_source(peer)
        if not is_about_held or not to_be_believed or self._busy is not None:
            context.ignore("an unfounded mismatch")
            return False
        context.notify(ParametersDiffer(context.me.name, context.held.commit, context.named(peer)))
        if context.recovery.relies_on_snapshots:  # this round's snapshot would bring the wrong parameters back
            context.out.append(DeleteSnapshot(context.timeline_of(message.commit), message.commit))
        context.held.commit = -1
        self._weights.doubt()
        self._restart()
        return True

    def decided(self, change: DecisionChange) -> None:
        """End the fetch after a rollback, which makes what is being fetched useless."""
        if change.rolled_back:
            self.parameters_ready()

    def parameters_ready(self) -> None:
        """End all fetching, since the parameters are here."""
        self._context.timeouts.cancel(("catchup",))
        self._asking = False
        self._asked = 0
        self._bad.clear()
        self._unconfirmed.clear()
        self._transfers.clear()

    def shards_lost(self) -> None:
        """Drop what was fetched."""
        self.parameters_ready()
        self._set_busy(None)

    def _chunking(self, offer: StateOffer) -> Chunking:
        if offer.part is TransferKind.STATE:
            return Chunking(self.state_length, state_chunk_size(self.state_length, self._context.setup.smallest_chunk))
        format_ = self._format(offer)
        if format_.rounds:  # only the number of its chunks is known ahead
            return Chunking(format_.count, 1)
        return Chunking(format_.length, chunk_size(format_.length, offer.replicas))

    def _format(self, offer: StateOffer) -> AverageFormat:
        """Return the format of an offered average. Steps that calibrate or score average vectors of other lengths."""
        setup = self._context.setup
        stage = self._context.me.stage
        step = offer.commit - offer.length
        calibrates = self.gradient_length and setup.codec_steps.calibrates(step)
        length = setup.calibration_lengths[stage] if calibrates else self.gradient_length
        if length and setup.codec_steps.scores(step):
            length = setup.train.pairs_per_step
        return format_of_step(setup, stage, step, length, offer.replicas if length else 1)
