"""The participant at which a gateway asks: it chooses each answer's route, follows it, and replaces it.

    without a route ──a route is chosen──> opening ──all hops have a cache──> running ──the last token──> end
          ^                                   │                                  │
          └────────────── a hop refuses, is lost or is silent ───────────────────┘

An answer for which a stage has no room waits in a queue. Only the oldest one there tries again.

The entry stands beside the route: tokens go from the last hop straight to the first.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field, replace

from actors.inference.serving.context import STALLED_TICKS, TIMEOUT_TICKS, ServingContext
from actors.inference.serving.events import Answered, Refused, Requested, StateKnown
from actors.inference.serving.known_replicas import DOUBLING_ROUTES, KnownReplicas, fastest_route
from actors.inference.serving.messages import (
    Chosen,
    CloseRoute,
    Obstacle,
    OpenRoute,
    Prompt,
    ReplicaStatus,
    RouteRefused,
)
from actors.inference.serving.prefixes import Prefix, Prefixes
from actors.inference.serving.request_check import check_request, rule_of, token_array
from actors.inference.serving.requests import (
    Ending,
    Finish,
    Hop,
    Reason,
    RefusedError,
    Request,
    ServingState,
    Update,
)
from actors.steps.consensus.digests import digest
from actors.steps.consensus.timeline import step_of
from sharding.generation.batch import BLOCK, NO_MATCH, NO_TOKEN
from sharding.sampling.rule import NOT_FINITE, Score

GRACE_TICKS = 2
"""The ticks for which a request that has a route waits for replicas that may offer a better one."""
PATIENCE_TICKS = 10
"""The ticks for which a new request waits for replicas that do not answer. An answer under way waits for
`TIMEOUT_TICKS`."""
LINGER_TICKS = 60
"""After the last request, for which replicas are still asked. A later request waits for one more round trip."""
MAX_ROUTES = 32
"""The most routes that are opened for an answer without a token coming."""
QUEUE_S = 300.0
"""An answer waits for room for at most this long."""
NO_TOKENIZER = "The last stage needs the tokenizer for a schema, and has not got it from a founder yet. Try again soon."


@dataclass
class Attempt:
    """One route of an answer."""

    opened: OpenRoute
    hops: tuple[Hop, ...]
    unconfirmed: set[str]
    progress_at: int
    new_tokens: int = 0
    cached: int = 0
    """The tokens of the prompt that all hops have, as far as they have answered."""
    passed: int = 0
    """The tokens that have passed all stages, or did not have to."""
    scores: list[Score] = field(default_factory=list)
    """The scores that go to the gateway with the next token."""


@dataclass
class Answer:
    """One request."""

    key: int
    request: Request
    ids: list[int]
    version: int
    """The version that answers. It can change as long as `ids` is empty."""
    since: int
    """Tick from which on it has had no running route."""
    round: int = 0
    """The number of the request for statuses that was sent for it; 0: none was."""
    attempt: Attempt | None = None
    attempts: int = 0
    refusals: dict[str, Obstacle] = field(default_factory=dict)
    """Replicas without room for it."""
    suspects: set[str] = field(default_factory=set)
    """Replicas that may have broken a route of it."""
    queued_at: int | None = None
    """The tick since which it has been in the queue."""
    is_waiting: bool = False
    """Whether it is in the queue, and not trying again just now."""
    lacks_tokenizer: bool = False


class Entry:
    """Finds a route for each request of this participant's gateways, and passes the tokens back to them.

    `ServingProtocol` calls it. Unless it is cancelled, each `Requested` ends with exactly one of two effects: an
    `Answered` that has a `finish`, or a `Refused` with a sentence for the client. Nothing is raised for a bad request.

    It keeps the tokens of each answer. So when a hop is lost, a new route takes them as part of its prompt, and the
    client sees no token twice. From its first token on, an answer stays with one version of the weights.

    Args:
        context: shared state.
        first_number: the number of its first route; above those of all earlier processes of this participant.
    """

    def __init__(self, context: ServingContext, first_number: int) -> None:
        self._context = context
        self._number = first_number
        self._replicas = KnownReplicas(context)
        self._prefixes = Prefixes(context)
        self.answers: dict[int, Answer] = {}
        self._by_number: dict[int, Answer] = {}
        self._questions: dict[int, int] = {}
        """Key of each request for the state -> its tick."""
        self._used_at = -LINGER_TICKS
        self._asked_versions: set[int] = set()

    # Gateways

    def requested(self, event: Requested) -> None:
        """Begin an answer, or refuse it."""
        context = self._context
        most = self._context.setup.max_requests
        try:
            check_request(event.request, event.answered, context.setup)
            if problem := self._own_problem():
                raise RefusedError(Reason.UNAVAILABLE, problem)
            if len(self.answers) >= most:
                raise RefusedError(Reason.TOO_MANY, f"{most} answers are under way already. Try again soon.")
        except RefusedError as error:
            context.out.append(Refused(event.key, error.reason, error.text))
            return
        is_named = event.request.version in context.setup.others
        version = event.version if event.answered else event.request.version if is_named else context.situation.newest
        answer = self.answers[event.key] = Answer(event.key, event.request, [*event.answered], version, context.ticks)
        self._used_at = context.ticks
        if self._first_in_queue() is None:
            self._place(answer)
        else:
            self._enqueue(answer)

    def cancelled(self, key: int) -> None:
        """Free the caches of an answer."""
        if (answer := self.answers.pop(key, None)) is not None:
            self._close(answer, Ending.CANCELLED)
            self._try_queue()

    def state_requested(self, key: int) -> None:
        """Say whether a request would find a route, once the replicas have answered."""
        now = self._context.ticks
        self._questions[key] = now
        # Unlike a request, a question keeps the replicas reporting only until it has its answer.
        self._used_at = max(self._used_at, now - LINGER_TICKS + PATIENCE_TICKS + GRACE_TICKS)
        if not self._own_problem() and not all(self._has_status()):
            self._ask()
        self._tell_state()

    def _has_status(self) -> list[bool]:
        return [peer in self._replicas.statuses for peers in self._replicas.candidates for peer in peers]

    def _tell_state(self) -> None:
        context = self._context
        replicas = self._replicas
        for key, since in list(self._questions.items()):
            known = self._own_problem() or replicas.unserved_stage()
            problem = known or replicas.missing_stage()
            if known or not problem or all(self._has_status()) or context.ticks - since > PATIENCE_TICKS:
                commit = -1 if problem else step_of(context.situation.newest)
                offers = context.setup.scores.is_head_public, context.setup.has_base
                state = ServingState(problem, commit, replicas.max_context(), len(self.answers), *offers)
                context.out.append(StateKnown(key, state))
                del self._questions[key]

    def _own_problem(self) -> str:
        situation = self._context.situation
        if situation.has_ended:
            return "The run has ended on this machine."
        return "" if situation.stage >= 0 else "This machine is still joining the run."

    # The queue

    def _enqueue(self, answer: Answer) -> None:
        answer.is_waiting = True
        if answer.queued_at is None:
            answer.queued_at = self._context.ticks

    def _first_in_queue(self) -> Answer | None:
        return next((answer for answer in self.answers.values() if answer.queued_at is not None), None)

    def _try_queue(self) -> None:
        """There may be room now. If the oldest answer is refused for good, the next one tries."""
        while (answer := self._first_in_queue()) is not None and answer.is_waiting:
            answer.is_waiting = False
            answer.since = self._context.ticks
            answer.attempts = 0
            answer.round = 0
            answer.refusals.clear()
            self._place(answer)
            if answer.key in self.answers:
                return

    # Choosing a route

    def _ask(self) -> None:
        self._asked_versions = {answer.version for answer in self.answers.values()}
        hops = {peer for answer in self._by_number.values() if answer.attempt for peer in answer.attempt.opened.route}
        versions = self._asked_versions if self._context.setup.copies_commits else ()
        self._replicas.ask(versions, hops, min(self._by_number, default=self._number))

    def _place(self, answer: Answer) -> None:
        """Open a route for an answer that has none, or let it wait, or refuse it."""
        context = self._context
        replicas = self._replicas
        waited = context.ticks - answer.since
        is_queued = answer.queued_at is not None  # a link that breaks for a second must not empty the queue
        is_stored = context.setup.is_published or answer.version in context.setup.others
        may_be_loading = answer.lacks_tokenizer or is_stored
        patience = TIMEOUT_TICKS if answer.ids or is_queued or may_be_loading else PATIENCE_TICKS
        is_late = waited > patience or answer.attempts >= MAX_ROUTES
        is_unkept = context.setup.copies_commits and answer.version not in self._asked_versions
        if not answer.round and (is_unkept or replicas.awaited(answer.version, replicas.round + 1)):
            self._ask()
            answer.round = replicas.round
        awaited = replicas.awaited(answer.version, answer.round)
        route = self._route(answer, answer.version)
        if not route and Obstacle.NO_ROOM in answer.refusals.values():
            self._enqueue(answer)
        elif is_late:
            self._refuse(answer, self._obstacle(answer) or self._no_route(answer))
            if is_queued and replicas.missing_stage():  # those behind it have waited for that stage just as long
                for other in self.answers.values():
                    if other.is_waiting:
                        other.is_waiting = False
                        other.queued_at = None
                        other.since = answer.since
                        other.refusals.clear()
        elif route:
            if answer.ids or not awaited - replicas.unresponsive or waited >= GRACE_TICKS:
                self._open(answer, route)
        elif not answer.ids:
            have_answered = not awaited or replicas.unserved_stage()
            obstacle = self._obstacle(answer) if have_answered else None
            # A rollback of the next version's training replaces the shards, which then load this one again.
            is_loading = is_stored and replicas.all_stages_answer()
            if obstacle is not None and not ((is_queued or is_loading) and obstacle.reason is Reason.STAGE_MISSING):
                self._refuse(answer, obstacle)
            elif have_answered or waited >= GRACE_TICKS:
                self._try_other_version(answer)

    def _route(self, answer: Answer, version: int) -> tuple[str, ...]:
        load = Counter(peer for one in self._by_number.values() if one.attempt for peer in one.attempt.opened.route)
        stages = self._replicas.with_version(version, answer.refusals)
        avoided = answer.suspects | self._replicas.unresponsive | self._context.situation.holders
        fastest = fastest_route(stages, load, avoided)
        for prefix in self._cached(answer, version) if fastest else ():
            hops = [{one: stage[one]} if one in stage else {} for one, stage in zip(prefix.route, stages, strict=True)]
            more_load = max(load[peer] for peer in prefix.route) - max(load[peer] for peer in fastest)
            is_worth_it = more_load < (DOUBLING_ROUTES if prefix.tokens >= 2 * BLOCK else 1)
            if is_worth_it and avoided.isdisjoint(prefix.route) and fastest_route(hops, load):
                return prefix.route
        return fastest

    def _cached(self, answer: Answer, version: int) -> list[Prefix]:
        """The token before the first one that is chosen or scored is always computed, for its logits."""
        ids = (*answer.request.prompt, *answer.ids)
        return self._prefixes.find(answer.request, version, ids[: (_score_from(answer) or len(ids)) - 1])

    def _try_other_version(self, answer: Answer) -> None:
        """In a run that trains, replicas may be past the commit, or have no room for another copy."""
        others = self._context.setup.others
        if answer.version in others:  # no other one will do, so it waits until the stages have loaded it
            return
        if answer.version != self._context.situation.newest:
            answer.version = self._context.situation.newest
            answer.round = 0
            self._place(answer)
            return
        kept = {version for status in self._replicas.statuses.values() for version in status.versions}
        for version in sorted(kept - set(others), reverse=True):
            if route := self._route(answer, version):
                answer.version = version
                self._open(answer, route)
                self._ask()
                return

    def _obstacle(self, answer: Answer) -> RefusedError | None:
        """Return why no route can be found, if waiting a moment will not change that."""
        replicas = self._replicas
        if missing := replicas.unserved_stage() or replicas.missing_stage():
            return RefusedError(Reason.STAGE_MISSING, missing)
        for stage, peers in enumerate(replicas.candidates):
            able = [peer for peer in peers if peer in replicas.statuses and replicas.statuses[peer].held >= 0]
            obstacles = {answer.refusals.get(peer) for peer in able}
            if obstacles == {Obstacle.TOO_LONG}:
                tokens = len(answer.request.prompt) + answer.request.max_tokens
                text = f"The prompt is too long: serve.cache_mb of stage {stage} does not hold {tokens:,} tokens."
                return RefusedError(Reason.TOO_LONG, text)
        return None

    def _no_route(self, answer: Answer) -> RefusedError:
        if answer.lacks_tokenizer:
            return RefusedError(Reason.STAGE_MISSING, NO_TOKENIZER)
        stages = self._replicas.with_version(answer.version)
        if lacking := [stage for stage, replicas in enumerate(stages) if not replicas]:
            commit = step_of(answer.version)
            return RefusedError(Reason.STAGE_MISSING, f"No replica of stage {lacking[0]} has commit {commit} ready.")
        return RefusedError(
            Reason.STAGE_MISSING, "No route passes all stages: their replicas do not answer each other."
        )

    def _open(self, answer: Answer, route: tuple[str, ...]) -> None:
        context = self._context
        request = answer.request
        devices = {self._replicas.statuses[peer].device for peer in route}
        opened = OpenRoute(
            self._number,
            route,
            answer.version,
            request.account,
            len(request.prompt) + len(answer.ids),
            bool(answer.ids),
            request.max_tokens - len(answer.ids),
            request.end_ids,
            rule_of(request),
            len(devices),
        )
        opened = self._extended(opened, answer)
        hops = tuple(Hop(peer, context.name(peer)) for peer in route)
        answer.attempt = Attempt(opened, hops, set(route), context.ticks, cached=opened.reuse)
        self._by_number[self._number] = answer
        self._number += 1
        answer.attempts += 1
        for peer in route[:-1]:
            context.send(peer, opened)
        context.send(route[-1], replace(opened, grammar=request.grammar, grant=request.grant * bool(opened.score_from)))

    def _extended(self, opened: OpenRoute, answer: Answer) -> OpenRoute:
        setup = self._context.setup
        request = answer.request
        prefix = next((one for one in self._cached(answer, opened.version) if one.route == opened.route), Prefix())
        drafts = setup.max_drafts if setup.rolls_back and not request.score_from else 0
        return replace(
            opened,
            answered=len(answer.ids),
            source=prefix.number,
            reuse=prefix.tokens,
            replaces=prefix.is_nearly_all,
            max_drafts=drafts if request.max_drafts is None else max(0, min(drafts, request.max_drafts)),
            score_from=_score_from(answer),
            alternatives=request.alternatives,
            is_base=request.is_base,
        )

    def _place_all(self) -> None:
        for answer in [answer for answer in self.answers.values() if answer.attempt is None and not answer.is_waiting]:
            self._place(answer)
        self._tell_state()

    # Messages

    def route_of(self, number: int) -> OpenRoute | None:
        """Return a route of this entry that is open."""
        answer = self._by_number.get(number)
        return answer.attempt.opened if answer is not None and answer.attempt is not None else None

    def _attempt(self, number: int) -> tuple[Answer, Attempt]:
        answer = self._by_number[number]
        assert answer.attempt is not None
        return answer, answer.attempt

    def status(self, peer: str, status: ReplicaStatus) -> None:
        """Requests may have waited for it."""
        self._replicas.take(peer, status)
        self._place_all()

    def opened(self, peer: str, number: int, cached: int = 0) -> None:
        """The prompt follows when all hops have a cache, so that no activation comes before its route."""
        answer, attempt = self._attempt(number)
        if peer not in attempt.unconfirmed:
            return
        attempt.unconfirmed.remove(peer)
        if cached < attempt.cached:
            attempt.cached = 0
            self._prefixes.forget(attempt.opened.source)
        if not attempt.unconfirmed:
            ids = token_array((*answer.request.prompt, *answer.ids))
            self._context.send(attempt.opened.route[0], Prompt(number, attempt.cached), (ids,))
            answer.refusals.clear()
            was_queued = answer.queued_at is not None
            answer.queued_at = None
            answer.lacks_tokenizer = False
            if was_queued:
                self._try_queue()

    def refused(self, peer: str, message: RouteRefused) -> None:
        """Look for another route."""
        answer, _ = self._attempt(message.number)
        if message.obstacle is Obstacle.NOT_ALLOWED:
            self._refuse(answer, RefusedError(Reason.NOT_ALLOWED, "".join(filter(str.isprintable, message.why))))
            return
        answer.lacks_tokenizer = message.obstacle is Obstacle.NO_TOKENIZER
        if message.obstacle in (Obstacle.NO_ROOM, Obstacle.TOO_LONG, Obstacle.NO_TOKENIZER):
            answer.refusals[peer] = message.obstacle
        else:
            self._replicas.forget(peer)
            answer.suspects.add(message.neighbour or peer)
        self._reroute(answer)

    def chosen(self, chosen: Chosen) -> None:
        """Pass the tokens of a trip on to the gateway."""
        answer, attempt = self._attempt(chosen.number)
        opened = attempt.opened
        position = attempt.opened.prompt_tokens + attempt.new_tokens
        attempt.scores += chosen.scores
        scores = (1 if attempt.new_tokens else position + 1 - opened.score_from) if opened.score_from else 0
        if chosen.token == NOT_FINITE or not all(math.isfinite(score.logprob) for score in chosen.scores):
            text = "The model computes values that are not finite: its training had diverged."
            self._refuse(answer, RefusedError(Reason.FAILED, text))
        elif chosen.token == NO_MATCH:
            text = "The answer cannot follow this schema: it is too complex, or does not suit the model's tokenizer."
            self._refuse(answer, RefusedError(Reason.INVALID, text))
        elif chosen.token == NO_TOKEN and len(attempt.scores) <= scores:
            attempt.progress_at = self._context.ticks
            attempt.passed = max(attempt.passed, chosen.position)
        elif chosen.position - len(chosen.agreed) != position or len(attempt.scores) != scores:
            self._reroute(answer)  # a message was lost with a link
        else:
            self._pass_on(answer, attempt, chosen)

    def _pass_on(self, answer: Answer, attempt: Attempt, chosen: Chosen) -> None:
        context = self._context
        opened = attempt.opened
        tokens = (*chosen.agreed, chosen.token)
        finish = opened.finish(chosen.position, chosen.token)
        shown = slice(-1 if finish is Finish.STOP else None)
        cached = 0 if answer.ids else attempt.cached
        scores = tuple(attempt.scores[shown])
        attempt.scores = []
        answer.ids += tokens[shown]
        answer.attempts = 0
        attempt.progress_at = context.ticks
        attempt.passed = chosen.position
        attempt.new_tokens += len(tokens)
        update = Update(tokens[shown], attempt.hops, step_of(opened.version), finish, scores, cached)
        context.out.append(Answered(answer.key, update, opened.version))
        if finish is not None:
            self._close(self.answers.pop(answer.key), Ending.FINISHED)
            self._try_queue()

    # Losses and time

    def mesh_changed(self) -> None:
        """Peers have come or gone, or the situation has changed."""
        context = self._context
        self._replicas.members_changed()
        problem = self._own_problem()
        for answer in list(self.answers.values()):
            route = answer.attempt.opened.route if answer.attempt is not None else ()
            if problem:
                self._refuse(answer, RefusedError(Reason.UNAVAILABLE, problem))
            elif not all(context.serves(peer, stage) for stage, peer in enumerate(route)):
                self._reroute(answer)
        self._place_all()

    def tick(self) -> None:
        """Ask the replicas again, and replace routes that stand still."""
        context = self._context
        replicas = self._replicas
        self._prefixes.tick()
        if self.answers:
            self._used_at = context.ticks
        if context.ticks - self._used_at >= LINGER_TICKS or self._own_problem():
            replicas.clear()
            return
        replicas.tick()
        self._ask()
        for answer in list(self.answers.values()):
            if answer.queued_at is not None and (context.ticks - answer.queued_at) * context.setup.tick_s > QUEUE_S:
                text = f"The stages have had no room for this answer for {QUEUE_S:g} s. Try again later."
                self._refuse(answer, RefusedError(Reason.TOO_MANY, text))
            elif answer.attempt is None:
                answer.refusals.clear()
            elif blamed := self._standing_still(answer, answer.attempt):
                answer.suspects |= blamed
                self._reroute(answer)
        self._place_all()
        # Two entries that always tried together could each take the room at one hop, and be refused at the other.
        if digest((context.me, context.ticks))[0] % 2:
            self._try_queue()

    def _standing_still(self, answer: Answer, attempt: Attempt) -> set[str]:
        """Return the hops because of which a route should be replaced."""
        waited = self._context.ticks - attempt.progress_at
        route = set(attempt.opened.route)
        if attempt.unconfirmed and waited > PATIENCE_TICKS:
            return attempt.unconfirmed
        if waited > STALLED_TICKS:
            answer.attempts += MAX_ROUTES // 2  # so it is tried only once more
            return route
        silent = route & self._replicas.unresponsive if waited > 1 else set()
        other = self._route(answer, answer.version) if silent else ()
        return silent if other and self._replicas.unresponsive.isdisjoint(other) else set()

    def _reroute(self, answer: Answer) -> None:
        if answer.attempt is not None and not answer.attempt.unconfirmed:
            answer.since = self._context.ticks
        answer.round = 0
        self._close(answer, Ending.REROUTED)
        self._place(answer)

    def _refuse(self, answer: Answer, error: RefusedError) -> None:
        self._close(self.answers.pop(answer.key), Ending.REROUTED)
        self._context.out.append(Refused(answer.key, error.reason, error.text))

    def _close(self, answer: Answer, ending: Ending) -> None:
        context = self._context
        attempt = answer.attempt
        if attempt is None:
            return
        opened = attempt.opened
        answer.attempt = None
        del self._by_number[opened.number]
        computed = (*answer.request.prompt, *answer.ids)[: attempt.passed]
        done = attempt.passed * bool(attempt.new_tokens)
        parks = ending is not Ending.REROUTED and self._prefixes.add(opened, answer.request, computed)
        for peer in opened.route:
            context.send(peer, CloseRoute(opened.number, ending, parks, done if opened.max_drafts else 0))
        context.out.append(opened.ended(context.me, -1, done, ending, attempt.cached))


def _score_from(answer: Answer) -> int:
    """Return where the scores of the answer's next route begin. The gateway has those of all tokens that it has got."""
    request = answer.request
    return len(request.prompt) + len(answer.ids) if request.score_from and answer.ids else request.score_from
