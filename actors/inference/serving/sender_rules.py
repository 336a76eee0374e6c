"""Who may say what about a route. No honest participant breaks these rules; one that does is named.

The shapes of tensors and the range of their token ids are checked earlier, by `actors.messaging.tensor_admission`.
"""

from __future__ import annotations

import math

from actors.inference.serving.batching import HostedRoute
from actors.inference.serving.context import ServingSetup
from actors.inference.serving.messages import (
    MAX_DRAFTS,
    MAX_LISTED,
    MAX_VERSIONS,
    PIECE,
    Chosen,
    OpenRoute,
    Piece,
    ReplicaStatus,
    StatusRequest,
)
from actors.inference.serving.request_check import wrong_extensions, wrong_options
from actors.interface.serve_config import MAX_OTHERS
from sharding.generation.batch import NO_MATCH, NO_TOKEN
from sharding.sampling.rule import NOT_FINITE


def wrong_request(request: StatusRequest) -> str:
    """Return what is wrong with a message; empty if nothing is. The other functions do the same."""
    return "it lists too much" if max(len(request.versions), len(request.following)) > MAX_LISTED else ""


def wrong_status(status: ReplicaStatus) -> str:
    """Routes are chosen by its figures."""
    times = (status.batch_s, *status.round_trips.values())
    are_times = len(times) <= MAX_LISTED + 1 and all(math.isfinite(one) and one >= 0 for one in times)
    are_versions = len(status.versions) <= MAX_VERSIONS + MAX_OTHERS and min(status.versions, default=0) >= 0
    return (
        ""
        if are_times and are_versions and min(status.routes, status.cache_tokens) >= 0
        else "its figures are impossible"
    )


def wrong_route(opened: OpenRoute, setup: ServingSetup) -> str:
    """It decides how much memory is reserved."""
    if len(opened.route) != setup.stages or not 1 <= opened.window <= setup.stages:
        return "its route does not fit the stages"
    if min(opened.prompt_tokens, opened.max_tokens) < 1 or opened.capacity >= setup.max_context:
        return "its lengths do not fit the model's context"
    prompt = opened.prompt_tokens
    if not (0 <= opened.reuse < (opened.score_from or prompt) and 0 <= opened.answered < prompt):
        return "its positions lie outside its prompt"
    if not 0 <= opened.max_drafts <= (MAX_DRAFTS if setup.rolls_back and not opened.score_from else 0):
        return "it cannot have so many drafts"
    wrong = wrong_options(opened.rule, opened.end_ids, opened.account)
    return "its options are out of range" if wrong or wrong_extensions(opened, opened.rule, prompt, setup) else ""


def wrong_prompt(route: HostedRoute, tokens: int, first: int = 0) -> str:
    """A route is found by its entry, so nobody else can send its prompt."""
    is_awaited = route.stage == 0 and not route.received and tokens == route.opened.prompt_tokens
    return "" if is_awaited and 0 <= first <= route.cached else "it is not the prompt that its route has announced"


def wrong_piece(route: HostedRoute, sender: str, piece: Piece) -> str:
    """Whoever could feed a stage could ask it anything."""
    if route.stage == 0 or sender != route.opened.route[route.stage - 1]:
        return "the activations do not come from the participant before on their route"
    fits = 0 < piece.tokens <= PIECE and 0 <= piece.first <= route.opened.capacity - piece.tokens
    rest_of_prompt = route.opened.prompt_tokens - piece.first
    is_one_pass = piece.tokens <= (rest_of_prompt if rest_of_prompt > 0 else 1 + route.opened.max_drafts)
    return "" if fits and is_one_pass else "a piece does not fit its route"


def wrong_token(opened: OpenRoute, sender: str, chosen: Chosen, setup: ServingSetup) -> str:
    """Only the last hop chooses."""
    if sender != opened.route[-1]:
        return "the token does not come from the last participant of its route"
    named = (*chosen.agreed, *(token for score in chosen.scores for token, _ in score.alternatives))
    if len(chosen.agreed) > opened.max_drafts or not all(0 <= token < setup.vocab_size for token in named):
        return "it names tokens that its route cannot have"
    if chosen.position - len(chosen.agreed) < opened.prompt_tokens:
        return "" if chosen.token == NO_TOKEN else "it chooses a token within the prompt"
    is_token = 0 <= chosen.token < setup.vocab_size or chosen.token in (NOT_FINITE, NO_MATCH)
    return "" if is_token and chosen.position <= opened.capacity else "it is no token of its route"
