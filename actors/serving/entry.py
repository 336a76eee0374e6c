"""The participant at which a gateway asks: it chooses each answer's route, follows it, and replaces it.

    without a route ──a route is chosen──> opening ──all hops have a cache──> running ──the last token──> end
          ^                                   │                                  │
          └────────────── a hop refuses, is lost or is silent ───────────────────┘

It stands beside the route: tokens go from the last hop straight to the first.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from actors.serving.context import STALLED_TICKS, TIMEOUT_TICKS, ServingContext
from actors.serving.events import Answered, Refused, Requested, StateKnown
from actors.serving.known_replicas import KnownReplicas
from actors.serving.messages import Chosen, CloseRoute, Obstacle, OpenRoute, Prompt, ReplicaStatus, RouteRefused
from actors.serving.request_check import check_request, rule_of, token_array
from actors.serving.requests import (
    Ending,
    Finish,
    Hop,
    Reason,
    RefusedError,
    Request,
    ServingState,
    Update,
)
from actors.serving.route_choice import fastest_route
from actors.steps.consensus.timeline import step_of
from sharding.generation.batch import NO_TOKEN, NOT_FINITE

GRACE_TICKS = 2
"""For which a request that has a route waits for replicas that may offer a better one."""
PATIENCE_TICKS = 10
"""For which a new request waits for replicas that do not answer. An answer under way waits for `TIMEOUT_TICKS`."""
LINGER_TICKS = 60
"""After the last request, for which replicas are still asked. A later request waits for one more round trip."""
MAX_ROUTES = 32
"""That are opened for an answer without a token coming."""


@dataclass
class Attempt:
    """One route of an answer."""

    opened: OpenRoute
    hops: tuple[Hop, ...]
    unconfirmed: set[str]
    progress_at: int
    new_tokens: int = 0


@dataclass
class Answer:
    """One request."""

    key: int
    request: Request
    ids: list[int]
    version: int
    """It can change as long as `ids` is empty."""
    since: int
    """Tick from which on it has had no running route."""
    round: int = 0
    """Of the request for statuses that was sent for it; 0: none was."""
    attempt: Attempt | None = None
    attempts: int = 0
    refusals: dict[str, Obstacle] = field(default_factory=dict)
    """Replicas without room for it."""
    suspects: set[str] = field(default_factory=set)
    """Replicas that may have broken a route of it."""


class Entry:
    """The answers that this participant's gateways wait for.

    Args:
        context: shared state.
        first_number: of its routes; above those of all earlier processes of this participant.
    """

    def __init__(self, context: ServingContext, first_number: int) -> None:
        self._context, self._number = context, first_number
        self._replicas = KnownReplicas(context)
        self.answers: dict[int, Answer] = {}
        self._by_number: dict[int, Answer] = {}
        self._questions: dict[int, int] = {}
        """Key of each request for the state -> its tick."""
        self._used_at = -LINGER_TICKS
        self._asked_versions: set[int] = set()

    # Gateways

    def requested(self, event: Requested) -> None:
        """Begin an answer, or refuse it."""
        context, most = self._context, self._context.setup.max_requests
        try:
            check_request(event.request, event.answered, context.setup)
            if problem := self._own_problem():
                raise RefusedError(Reason.UNAVAILABLE, problem)
            if len(self.answers) >= most:
                raise RefusedError(Reason.TOO_MANY, f"{most} answers are under way already. Try again soon.")
        except RefusedError as error:
            context.out.append(Refused(event.key, error.reason, error.text))
            return
        version = event.version if event.answered else context.situation.newest
        answer = self.answers[event.key] = Answer(event.key, event.request, [*event.answered], version, context.ticks)
        self._used_at = context.ticks
        self._place(answer)

    def cancelled(self, key: int) -> None:
        """Free the caches of an answer."""
        if (answer := self.answers.pop(key, None)) is not None:
            self._close(answer, Ending.CANCELLED)

    def state_requested(self, key: int) -> None:
        """Say whether a request would find a route, once the replicas have answered."""
        self._questions[key] = self._used_at = self._context.ticks
        if not self._own_problem() and not all(self._has_status()):
            self._ask()
        self._tell_state()

    def _has_status(self) -> list[bool]:
        return [peer in self._replicas.statuses for peers in self._replicas.candidates for peer in peers]

    def _tell_state(self) -> None:
        context, replicas = self._context, self._replicas
        for key, since in list(self._questions.items()):
            known = self._own_problem() or replicas.unserved_stage()
            problem = known or replicas.missing_stage()
            if known or not problem or all(self._has_status()) or context.ticks - since > PATIENCE_TICKS:
                commit = -1 if problem else step_of(context.situation.newest)
                context.out.append(
                    StateKnown(key, ServingState(problem, commit, context.setup.max_context, len(self.answers)))
                )
                del self._questions[key]

    def _own_problem(self) -> str:
        situation = self._context.situation
        if situation.has_ended:
            return "The run has ended on this machine."
        return "" if situation.stage >= 0 else "This machine is still joining the run."

    # Choosing a route

    def _ask(self) -> None:
        self._asked_versions = {answer.version for answer in self.answers.values()}
        hops = {peer for answer in self._by_number.values() if answer.attempt for peer in answer.attempt.opened.route}
        versions = self._asked_versions if self._context.setup.trains else ()
        self._replicas.ask(versions, hops, min(self._by_number, default=self._number))

    def _place(self, answer: Answer) -> None:
        """Open a route for an answer that has none, or let it wait, or refuse it."""
        context, replicas = self._context, self._replicas
        waited = context.ticks - answer.since
        is_late = waited > (TIMEOUT_TICKS if answer.ids else PATIENCE_TICKS) or answer.attempts >= MAX_ROUTES
        is_unkept = context.setup.trains and answer.version not in self._asked_versions
        if not answer.round and (is_unkept or replicas.awaited(answer.version, replicas.round + 1)):
            self._ask()
            answer.round = replicas.round
        awaited, route = replicas.awaited(answer.version, answer.round), self._route(answer, answer.version)
        if is_late:
            self._refuse(answer, self._obstacle(answer) or self._no_route(answer))
        elif route:
            if answer.ids or not awaited - replicas.unresponsive or waited >= GRACE_TICKS:
                self._open(answer, route)
        elif not answer.ids:
            have_answered = not awaited or replicas.unserved_stage()
            if have_answered and (obstacle := self._obstacle(answer)) is not None:
                self._refuse(answer, obstacle)
            elif have_answered or waited >= GRACE_TICKS:
                self._try_other_version(answer)

    def _route(self, answer: Answer, version: int) -> tuple[str, ...]:
        load = Counter(peer for one in self._by_number.values() if one.attempt for peer in one.attempt.opened.route)
        stages = self._replicas.with_version(version, answer.refusals)
        return fastest_route(stages, load, answer.suspects | self._replicas.unresponsive)

    def _try_other_version(self, answer: Answer) -> None:
        """In a run that trains, replicas may be past the commit, or have no room for another copy."""
        if answer.version != self._context.situation.newest:
            answer.version, answer.round = self._context.situation.newest, 0
            self._place(answer)
            return
        kept = {version for status in self._replicas.statuses.values() for version in status.versions}
        for version in sorted(kept, reverse=True):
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
                text = f"Prompt and answer may have {tokens:,} tokens, more than serve.cache_mb holds in stage {stage}."
                return RefusedError(Reason.TOO_LONG, text)
            if None not in obstacles:
                return RefusedError(Reason.TOO_MANY, f"Stage {stage} has no room for another answer. Try again soon.")
        return None

    def _no_route(self, answer: Answer) -> RefusedError:
        stages = self._replicas.with_version(answer.version)
        if lacking := [stage for stage, replicas in enumerate(stages) if not replicas]:
            commit = step_of(answer.version)
            return RefusedError(Reason.STAGE_MISSING, f"No replica of stage {lacking[0]} has commit {commit} ready.")
        return RefusedError(
            Reason.STAGE_MISSING, "No route passes all stages: their replicas do not answer each other."
        )

    def _open(self, answer: Answer, route: tuple[str, ...]) -> None:
        context, request = self._context, answer.request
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
        hops = tuple(Hop(peer, context.name(peer)) for peer in route)
        answer.attempt, self._by_number[self._number] = Attempt(opened, hops, set(route), context.ticks), answer
        self._number += 1
        answer.attempts += 1
        for peer in route:
            context.send(peer, opened)

    def _place_all(self) -> None:
        for answer in [answer for answer in self.answers.values() if answer.attempt is None]:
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

    def opened(self, peer: str, number: int) -> None:
        """The prompt follows when all hops have a cache, so that no activation comes before its route."""
        answer, attempt = self._attempt(number)
        if attempt.unconfirmed == {peer}:
            ids = token_array((*answer.request.prompt, *answer.ids))
            self._context.send(attempt.opened.route[0], Prompt(number), (ids,))
        attempt.unconfirmed.discard(peer)

    def refused(self, peer: str, message: RouteRefused) -> None:
        """Look for another route."""
        answer, _ = self._attempt(message.number)
        if message.obstacle in (Obstacle.NO_ROOM, Obstacle.TOO_LONG):
            answer.refusals[peer] = message.obstacle
        else:
            self._replicas.forget(peer)
            answer.suspects.add(message.neighbour or peer)
        self._reroute(answer)

    def chosen(self, chosen: Chosen) -> None:
        """Pass a token on to the gateway."""
        answer, attempt = self._attempt(chosen.number)
        context, opened = self._context, attempt.opened
        if chosen.token == NO_TOKEN:
            attempt.progress_at = context.ticks
        elif chosen.token == NOT_FINITE:
            text = "The model computes values that are not finite: its training had diverged."
            self._refuse(answer, RefusedError(Reason.FAILED, text))
        elif chosen.position != opened.prompt_tokens + attempt.new_tokens:  # one was lost with a link
            self._reroute(answer)
        else:
            finish = opened.finish(chosen.position, chosen.token)
            ids = () if finish is Finish.STOP else (chosen.token,)
            answer.ids += ids
            answer.attempts, attempt.progress_at = 0, context.ticks
            attempt.new_tokens += 1
            update = Update(ids, attempt.hops, step_of(opened.version), finish)
            context.out.append(Answered(answer.key, update, opened.version))
            if finish is not None:
                self._close(self.answers.pop(answer.key), Ending.FINISHED)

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
        context, replicas = self._context, self._replicas
        if self.answers:
            self._used_at = context.ticks
        if context.ticks - self._used_at >= LINGER_TICKS or self._own_problem():
            replicas.clear()
            return
        replicas.tick()
        self._ask()
        for answer in list(self.answers.values()):
            if answer.attempt is None:
                answer.refusals.clear()
            elif blamed := self._standing_still(answer, answer.attempt):
                answer.suspects |= blamed
                self._reroute(answer)
        self._place_all()

    def _standing_still(self, answer: Answer, attempt: Attempt) -> set[str]:
        """Return the hops because of which a route should be replaced."""
        waited, route = self._context.ticks - attempt.progress_at, set(attempt.opened.route)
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
        context, attempt = self._context, answer.attempt
        if attempt is None:
            return
        opened, answer.attempt = attempt.opened, None
        del self._by_number[opened.number]
        for peer in opened.route:
            context.send(peer, CloseRoute(opened.number, ending))
        done = opened.prompt_tokens + attempt.new_tokens - 1 if attempt.new_tokens else 0
        context.out.append(opened.ended(context.me, -1, done, ending))
