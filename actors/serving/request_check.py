"""What a request may ask for. An entry checks it for its gateway, and each hop checks what an entry sends."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from actors.serving.context import ServingSetup
from actors.serving.requests import MAX_ACCOUNT, MAX_END_IDS, Reason, RefusedError, Request
from sharding.generation.batch import Array, SamplingRule


def rule_of(request: Request) -> SamplingRule:
    """Return how its tokens are chosen."""
    return SamplingRule(float(request.temperature), float(request.top_p), request.top_k, request.seed)


def token_array(ids: Sequence[int]) -> Array:
    """Return token ids as they travel."""
    return np.array(ids, np.int32)


def check_request(request: Request, answered: Sequence[int], setup: ServingSetup) -> None:
    """Raise RefusedError for a request that no run of this model could answer."""
    prompt, most = len(request.prompt), setup.max_context
    if prompt + request.max_tokens > most:
        text = f"The prompt has {prompt:,} tokens and the answer up to {request.max_tokens:,}"
        raise RefusedError(Reason.TOO_LONG, f"{text}, but together they may have {most:,}.")
    ids = (*request.prompt, *answered)
    if not prompt:
        problem = "The prompt is empty."
    elif request.max_tokens <= len(answered):
        problem = "max_tokens must be 1 or more."
    elif min(ids) < 0 or max(ids) >= setup.vocab_size:
        problem = f"The prompt has the token {min(ids) if min(ids) < 0 else max(ids)}, which the model does not know."
    else:
        problem = wrong_options(rule_of(request), request.end_ids, request.account)
    if problem:
        raise RefusedError(Reason.INVALID, problem)


def wrong_options(rule: SamplingRule, end_ids: Sequence[int], account: str) -> str:
    """Return a sentence about a value that is out of range; empty if none is."""
    if not 0 <= rule.temperature < math.inf:
        return f"The temperature is {rule.temperature:g}. It must be a number of 0 or more."
    if not 0 < rule.top_p <= 1:
        return f"Top-p is {rule.top_p:g}. It must be above 0 and at most 1."
    if not all(0 <= number < 2**63 for number in (rule.top_k, rule.seed, *end_ids)):
        return "Top-k, the seed and end tokens must be whole numbers from 0 to 2^63 - 1."
    if len(end_ids) > MAX_END_IDS or len(account) > MAX_ACCOUNT:
        return f"A request may have {MAX_END_IDS} end tokens, and an account of {MAX_ACCOUNT} characters."
    return ""
