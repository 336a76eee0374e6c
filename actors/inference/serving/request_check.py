"""What a request may ask for. An entry checks it for its gateway, and each hop checks what an entry sends."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import fields

import numpy as np

from actors.inference.serving.context import ServingSetup
from actors.inference.serving.grants import MAX_GRANT
from actors.inference.serving.messages import OpenRoute
from actors.inference.serving.requests import (
    MAX_ALTERNATIVES,
    MAX_BIASES,
    MAX_END_IDS,
    MAX_GRAMMAR,
    Reason,
    RefusedError,
    Request,
)
from actors.interface.tallies import MAX_ACCOUNT
from sharding.generation.batch import Array
from sharding.sampling.rule import SamplingRule


def rule_of(request: Request) -> SamplingRule:
    """Return how its tokens are chosen."""
    return SamplingRule(**{one.name: getattr(request, one.name) for one in fields(SamplingRule)})


def token_array(ids: Sequence[int]) -> Array:
    """Return token ids as they travel."""
    return np.array(ids, np.int32)


def check_request(request: Request, answered: Sequence[int], setup: ServingSetup) -> None:
    """Raise RefusedError for a request that no run of this model could answer."""
    prompt = len(request.prompt)
    most = setup.offered_context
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
        problem = problem or wrong_extensions(request, rule_of(request), prompt, setup)
    if problem:
        raise RefusedError(Reason.INVALID, problem)


def wrong_options(rule: SamplingRule, end_ids: Sequence[int], account: str) -> str:
    """Return a sentence about a value that is out of range; empty if none is."""
    if not 0 <= rule.temperature < math.inf:
        return f"The temperature is {rule.temperature:g}. It must be a number of 0 or more."
    if not 0 < rule.top_p <= 1:
        return f"Top-p is {rule.top_p:g}. It must be above 0 and at most 1."
    if not all(0 <= number < 2**63 for number in (rule.top_k, rule.seed, rule.repetition_window, *end_ids)):
        return "Top-k, the seed and end tokens must be whole numbers from 0 to 2^63 - 1."
    if len(end_ids) > MAX_END_IDS or len(account) > MAX_ACCOUNT:
        return f"A request may have {MAX_END_IDS} end tokens, and an account of {MAX_ACCOUNT} characters."
    if not (0 <= rule.min_p <= 1 and 0.01 <= rule.repetition_penalty <= 100):
        return "Min-p must be from 0 to 1, and the repetition penalty from 0.01 to 100."
    if not all(abs(one) <= 100 for one in (rule.frequency_penalty, rule.presence_penalty, *(b for _, b in rule.bias))):
        return "Penalties and biases must be from -100 to 100."
    return ""


def wrong_extensions(asked: Request | OpenRoute, rule: SamplingRule, prompt_tokens: int, setup: ServingSetup) -> str:
    """Do the same for what depends on the prompt or the model."""
    if len(rule.bias) > MAX_BIASES or not all(0 <= token < setup.vocab_size for token, _ in rule.bias):
        return f"A request may have biases for {MAX_BIASES} tokens, all of which the model must know."
    if not (0 <= asked.score_from <= prompt_tokens and 0 <= asked.alternatives <= MAX_ALTERNATIVES):
        return f"Scores must begin within the prompt, and may have {MAX_ALTERNATIVES} alternatives."
    if len(asked.grammar) > MAX_GRAMMAR or len(asked.grant) > MAX_GRANT or not asked.grant.isascii():
        return f"A grammar may have {MAX_GRAMMAR >> 10} KiB, and a grant {MAX_GRANT:,} ASCII characters."
    if asked.is_base and not setup.has_base:
        return "The stages hold the pretrained model only if LoRA has left all of it as it was."
    return ""
