"""The rule by which an answer's tokens are chosen, and the score of a token. Does not import torch."""

from __future__ import annotations

import secrets
from dataclasses import dataclass

from sharding.sampling_options import SamplingOptions

NOT_FINITE = -2
"""The value that takes the place of a token if the logits are not finite."""
SEEDS = 1 << 63


@dataclass(frozen=True)
class SamplingRule:
    """How the tokens of one answer are chosen."""

    temperature: float = 0.0
    top_p: float = 1.0
    top_k: int = 0
    seed: int = 0
    min_p: float = 0.0
    """A token needs this share of the likeliest one's probability (Nguyen et al., arXiv 2407.01082)."""
    frequency_penalty: float = 0.0
    """The penalty that is subtracted from a token's logit for each time that the answer has the token."""
    presence_penalty: float = 0.0
    """The penalty that is subtracted once if the answer has the token."""
    repetition_penalty: float = 1.0
    """A factor that divides the positive logits of tokens in prompt and answer, and multiplies the negative ones."""
    repetition_window: int = 0
    """`repetition_penalty` looks at this many of the last tokens, and with 0 at all."""
    bias: tuple[tuple[int, float], ...] = ()
    """Token ids, each with what is added to its logit."""

    @property
    def changes_logits(self) -> bool:
        """Whether it has a penalty or a bias."""
        return bool(self.frequency_penalty or self.presence_penalty or self.repetition_penalty != 1 or self.bias)


@dataclass(frozen=True)
class Score:
    """How likely the model finds one token after those before it."""

    logprob: float
    is_likeliest: bool
    alternatives: tuple[tuple[int, float], ...] = ()
    """The likeliest ids at its position, each with its log-probability."""


def seed_of(given: int | None, choice: int = 0) -> int:
    """Return the seed of an answer, or of a further choice. None, and -1 as in llama.cpp, give a random one."""
    return secrets.randbelow(SEEDS) if given is None or given == -1 else (given + choice) % SEEDS


def rule_for(options: SamplingOptions, choice: int = 0) -> SamplingRule:
    """Return the rule for an answer, or for a further choice. Without a seed, each call gives another one."""
    penalty = options.repetition_penalty if options.repeat_last_n else 1.0
    return SamplingRule(
        temperature=options.temperature if options.top_p else 0.0,
        top_p=options.top_p or 1.0,
        top_k=max(0, options.top_k),
        seed=seed_of(options.seed, choice),
        min_p=options.min_p,
        frequency_penalty=options.frequency_penalty,
        presence_penalty=options.presence_penalty,
        repetition_penalty=penalty,
        repetition_window=0 if penalty == 1 else max(0, options.repeat_last_n),
        bias=tuple((int(token), bias) for token, bias in options.logit_bias.items()),
    )
