"""Tracks which commit this participant's shards hold, and applies each decided update to them."""

from __future__ import annotations

from actors.run_events.participant import CorpusMissing, CorpusReadable, CorpusUnreadable, ShardsSlow, StateDropped
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.timeline import Returns, timeline_of
from actors.steps.member.self_report import SelfReport
from actors.steps.recovery.fetcher import StateFetcher
from actors.steps.recovery.provider import StateProvider
from actors.steps.recovery.transfer_messages import StateMismatch
from actors.steps.rounds.replica_round import ReplicaRound
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared import effects, events
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.parameter_hashes import note_hash, request_hash, request_missing_hash
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.step_state import PendingUpdate, StepContext


class StageState(Part):
    """Keeps the parameters in the shards at the run's newest commit.

    When a commit is decided, it lets the shards apply the average that the decision names. If they lack the commit
    before it, or the average is not here, it discards their work, and `StateFetcher` catches up. It also replaces
    shards that miss a deadline.

    After a rollback, the shards may hold a commit that the run has given up. If a driver supervises the run
    (`setup.is_supervised`), they stay and load the earlier commit in place. Otherwise they are replaced by new ones.

    `held.commit` is what the shards hold, -1 for nothing, and `held.applying` the update that they are applying. Shards
    are `held.initial` if they were built with the values of commit 0, which are the pretrained weights in a
    fine-tuning.

    Args:
        context: shared state; `context.held` is written here.
        worker: counts gradients in the shards.
        averaging: holds the step's averages.
        provider: gives updates to replicas that are behind.
        fetcher: gets what is missing from replicas.
        self_report: tells the leader what is held here.
    """

    def __init__(
        self,
        context: StepContext,
        worker: StageWorker,
        averaging: ReplicaRound,
        provider: StateProvider,
        fetcher: StateFetcher,
        self_report: SelfReport,
    ) -> None:
        super().__init__(context)
        self._doubted_by: set[str] = set()
        """Leaders that have said that this replica holds other parameters than the rest of its stage."""
        self._self_report = self_report
        self._worker = worker
        self._averaging = averaging
        self._provider = provider
        self._fetcher = fetcher
        self._rollback_reason: str | None = None
        """Why a rollback has last replaced the shards. Their loss for this reason is no failure."""
        self._has_missed_rollback = False
        """Whether the shards that are being built were begun before the last rollback."""
        self._overdue_reason: str | None = None
        """The missed deadline for which the shards were last replaced."""

    # Shards

    @on_event(events.ShardsReady)
    def shards_ready(self, event: events.ShardsReady) -> None:
        """Record that the shards are built. Unless the run resumes, their initial values are commit 0."""
        context = self._context
        context.held.built = True
        context.held.data_ok = event.data_ok
        context.held.initial = event.initial
        context.held.reads_tokens = event.reads_tokens
        context.held.endpoint = event.endpoint
        context.held.why_no_endpoint = event.why_no_endpoint
        self._fetcher.shards_ready(event)
        context.everyone.shards_built()
        if not event.data_ok:
            context.notify(CorpusMissing(context.me.name))
        if context.setup.resumed_timeline < 0 and event.initial:
            context.held.commit = 0
            note_hash(context, event.parameter_hash)
        has_missed_rollback = self._has_missed_rollback
        self._has_missed_rollback = False
        # The run has returned to commit 0 while these shards were being built for a later commit.
        if context.setup.is_supervised and has_missed_rollback and context.step == 0 and not self._can_load_start():
            self._replace_shards("shards without the pretrained weights")
            return
        if context.ready:
            self._self_report.send()
        context.parameters_changed()

    @on_event(events.TokensUnreadable, events.TokensReadable)
    def store_changed(self, event: events.TokensUnreadable | events.TokensReadable) -> None:
        """Note whether the corpus can be read.

        While the corpus's store fails, others originate the microbatches, or the run pauses.
        """
        context = self._context
        context.held.data_ok = isinstance(event, events.TokensReadable)
        if isinstance(event, events.TokensUnreadable):
            context.notify(CorpusUnreadable(context.me.name, f"{event.reason} It keeps trying."))
        else:
            context.held.reads_tokens |= event.reads_tokens
            context.notify(CorpusReadable(context.me.name))
        context.everyone.corpus_changed()

    @on_event(events.ShardsLost)
    def lost(self, event: events.ShardsLost) -> None:
        """Forget what the lost shards held, and tell the leader. Votes are not affected."""
        self._lose(event.reason, planned=event.reason == self._rollback_reason, after_error=event.after_error)
        self._self_report.send()

    def _lose(self, reason: str, *, planned: bool = True, after_error: bool = False) -> None:
        context = self._context
        context.notify(StateDropped(context.me.name, reason, planned, reason == self._overdue_reason, after_error))
        context.held.commit = -1
        context.held.applying = None
        context.held.is_abandoned = False
        context.held.built = False
        context.held.hashing = False
        for key in ("apply", "load", "export", "hash"):
            context.timeouts.cancel((key,))
        context.everyone.shards_lost()

    @on_timer("shard", "export", "apply", "hash", "load", "fetch")
    def overdue(self, timer: str, *rest: object) -> None:
        """Rebuild shards that have missed a deadline, unless no other replica holds what the step needs."""
        context = self._context
        text = str(rest[-1])
        extended = f"the shards of {context.me.name} did not answer in the time that a CPU gets"
        # A member that keeps an open run's stage on its CPU gets extra time.
        extra_s = context.custody.extra_compute_s(context.me.peer_id)
        # Extend the deadline only once: the timer's text shows whether that has happened.
        if timer != "fetch" and text != extended and extra_s:
            context.timeouts.after(context.now, (timer, *rest[:-1]), extra_s, extended)
            return
        # "fetch" is the download of a checkpoint. Shards that still wait for one hold nothing that could be lost.
        if timer == "fetch" or not self._is_only_holder():
            context.timeouts.failed(timer)
            self._overdue_reason = text
            context.out.append(effects.RestartShards(text))
            return
        context.notify(ShardsSlow(context.me.name, text))
        again = f"the shards of {context.me.name} are slow"
        context.timeouts.after(context.now, (timer, *rest[:-1]), context.setup.min_timeout_s, again)

    def _is_only_holder(self) -> bool:
        """Whether these shards have the step's parameters, and no other reachable replica of the stage has them.

        If this member is trusted, a copy at a contributor may not count; see `custody.is_trusted_source`.
        """
        context = self._context
        own_commit = context.held.commit if context.held.applying is None else context.held.applying.commit
        others = set(context.plan.workers) | set(context.decision.holders)
        replicas = [
            replica.peer_id
            for replica in context.view.replicas(context.me.stage)
            if replica.peer_id in others & context.peers.reachable
        ]
        if context.custody.is_trusted_source(context.me.peer_id):
            replicas = [peer for peer in replicas if context.custody.is_trusted_source(peer)]
        return own_commit >= context.step and replicas in ([], [context.me.peer_id])

    # Decisions

    def decided(self, change: DecisionChange) -> None:
        """Apply a decided update, or drop what the decision makes useless."""
        context = self._context
        held = self._context.held
        if change.stage_changed:
            if held.commit >= 0 or held.built:
                self._lose(f"{context.me.name} serves stage {context.me.stage} from now on")
        elif change.rolled_back:
            self._roll_back(change.before.rollbacks)
        elif change.next_step:
            self._apply(change.decision, change.before)

    def _roll_back(self, before: Returns) -> None:
        """Keep what the shards hold if it is on the present timeline; else give it up."""
        context = self._context
        held = self._context.held
        rollbacks = self._context.decision.rollbacks
        if not held.built:
            self._has_missed_rollback = True
            return
        newest = held.commit if held.applying is None else held.applying.commit
        valid = newest <= context.step and timeline_of(before, newest) == timeline_of(rollbacks, newest)
        valid = valid and (newest >= 0 or context.step > 0)  # commit 0 is only in new shards
        if valid and held.applying is None and not held.loading and not held.restoring:
            context.out.append(effects.Discard())
            return
        if context.setup.is_supervised and (context.step > 0 or self._can_load_start()):
            self._go_back_in_place(keeps_commit=valid and not held.loading)
        else:
            self._replace_shards(f"commit {newest}" if newest >= 0 else "a state that is not whole")

    def _can_load_start(self) -> bool:
        """Whether the shards can return to commit 0. Those built for a later commit lack the pretrained weights."""
        context = self._context
        has_other_source = context.setup.resumed_timeline >= 0 or 0 in context.rollback_candidates
        return context.held.initial or has_other_source

    def _go_back_in_place(self, *, keeps_commit: bool) -> None:
        """Keep the shards, with their links and compiled kernels. What they have begun to apply or load ends first."""
        held = self._context.held
        self._context.out.append(effects.Discard())
        if not keeps_commit:
            held.is_abandoned = held.applying is not None or held.loading
            held.commit = -1

    def _replace_shards(self, given_up: str) -> None:
        context = self._context
        reason = (
            f"{context.me.name} gives up {given_up}: the run returned to commit {context.decision.rollbacks[-1][1]}"
        )
        self._rollback_reason = reason
        context.out.append(effects.RestartShards(reason, is_planned=True))
        self._lose(reason)

    def _apply(self, decision: Decision, known: Decision) -> None:
        """Update the parameters if the shards hold those of the previous commit, and the average is here."""
        context = self._context
        held = self._context.held
        done = self._averaging.known(decision.averages.get(context.me.stage, ""))
        step = known.step
        clip_factor = decision.clip_factor
        codec_learns = decision.codec_learns
        length = decision.step - step
        if held.applying is None and held.commit == step and done is not None and done.length == length:
            self._provider.before_update()
            done.exchange_sums()
            update = (decision.step, done.average, clip_factor, done.hashes, done.replicas)
            held.applying = PendingUpdate(
                *update, length=length, codec_learns=codec_learns, codes=done.codes, load_signs=decision.load_signs
            )
            text = f"step {step}: the shards of {context.me.name} did not apply the update"
            context.timeouts.start(context.now, ("apply",), "apply", text)
            context.out.append(
                effects.ApplyUpdate(step, done.average, clip_factor, length, codec_learns, decision.load_signs)
            )
        elif held.applying is None and held.built:
            context.out.append(effects.Discard())

    @on_event(events.Applied)
    def applied(self, event: events.Applied) -> None:
        """Record an update that the shards have applied: the decided one, or an earlier one fetched from a replica."""
        context = self._context
        applying = self._context.held.applying
        if applying is not None and applying.commit == event.step + applying.length:
            context.held.applying = None
            context.timeouts.done(context.now, ("apply",))
            context.held.commit = applying.commit
            note_hash(context, event.parameter_hash)
            if not context.held.is_abandoned:
                context.held.applied = applying
                self._provider.applied(applying)
        else:
            if not event.parameter_hash:
                request_hash(context)
            if not self._fetcher.applied(event.step, event.parameter_hash):
                return
        context.parameters_changed()
        context.held.applied = None

    def parameters_ready(self) -> None:
        """Request the parameters' hash if it is now needed, as another replica may have come since the last update."""
        request_missing_hash(self._context)

    @on_event(events.ParametersHashed)
    def hashed(self, event: events.ParametersHashed) -> None:
        """Continue with what needs the hash: averaging, and providing or attesting a state."""
        context = self._context
        held = self._context.held
        if held.hashing and event.number == held.hash_requests:
            context.timeouts.done(context.now, ("hash",))
            held.hashing = False
            held.parameter_hash = held.parameter_hash or event.parameter_hash  # a state may have been loaded meanwhile
            context.everyone.parameters_hashed()

    def slot_begun(self) -> None:
        """Continue if the shards hold what the step needs; else get it."""
        self._context.parameters_changed()

    @on_message(StateMismatch)
    def mismatch(self, peer: str, message: StateMismatch) -> None:
        """Fetch the parameters again if a peer says that they differ from the stage's, and is to be believed.

        Normally one `StateMismatch` suffices. If voters may lie, a single liar could make all replicas of a stage drop
        their parameters. So a member then needs the word of more than `view.tolerated` leaders, and a joiner that of as
        many replicas of its stage, or of all.
        """
        context = self._context
        if context.paxos.is_admitted and peer == context.leader.peer_id:
            self._doubted_by.add(peer)
            if len(self._doubted_by) <= context.view.tolerated:
                return
        elif context.view.tolerated and not context.paxos.is_admitted:
            replicas = {member.peer_id for member in context.view.replicas(context.me.stage)} - {context.me.peer_id}
            self._doubted_by |= {peer} & replicas
            needed = min(len(replicas), context.view.tolerated + 1)
            if peer not in replicas or len(self._doubted_by & replicas) < needed:
                return
        if self._fetcher.state_mismatch(peer, message):
            self._doubted_by.clear()
            self._worker.reset()
            self._self_report.send()
