"""Who may have log-probabilities. Enough of them give the head away (Finlayson et al., arXiv 2403.09539).

If the head is that of a published model, everybody may. Otherwise the trustees sign a grant with a budget of tokens.
A club's trustees can also give a *standing* grant its budget in their log. It has no signatures, and fits any commit.
The last stage checks it, because a member of the run can ask the stages without any gateway.

A request spends the tokens that it scores, and its `max_tokens`. Each replica of the last stage keeps its own count.
"""

from __future__ import annotations

import base64
from collections import Counter
from dataclasses import dataclass, replace

from actors.inference.serving.messages import OpenRoute
from actors.steps.consensus.digests import digest
from actors.steps.consensus.timeline import step_of
from actors.transport.wire.errors import WireError
from actors.transport.wire.fields import Budget, converter_for
from actors.transport.wire.schema import pack, unpack
from checkpoint.format.seal import MAX_TRUSTEES
from checkpoint.sealing.format.keys import PrivateKey, PublicKey

PREFIX = "tessera-grant1-"
MAX_GRANT = 4096
"""The maximum length of a grant, in characters."""
LARGEST_SHARE = 0.1
"""A budget above this share of the head's parameters gets a warning: each score is one equation for them."""


@dataclass(frozen=True)
class Grant:
    """A signed quota of log-probabilities for one API key and one checkpoint."""

    owner: str
    training: str
    commit: int
    account: str
    """The name of an API key, or empty for requests without one."""
    tokens: int
    nonce: bytes
    """Two grants with the same terms have separate budgets."""
    signatures: tuple[bytes, ...] = ()

    @property
    def id(self) -> str:
        """Stands for the terms, whoever has signed them."""
        return digest(replace(self, signatures=())).hex()

    @property
    def _signed_text(self) -> bytes:
        return f"tessera/scores/1\n{self.id}".encode()

    def signed_by(self, key: PrivateKey) -> Grant:
        """Return it with one more signature."""
        return replace(self, signatures=tuple(sorted({*self.signatures, key.sign(self._signed_text)})))

    def signers(self, trustees: tuple[str, ...]) -> int:
        """Return how many of these public keys have signed it."""
        text = self._signed_text
        keys = set(map(PublicKey.parse, trustees))
        return sum(any(key.has_signed(text, one) for one in self.signatures) for key in keys)

    def __str__(self) -> str:
        return PREFIX + base64.urlsafe_b64encode(pack(_CONVERTER.pack(self, Budget()))).decode()

    @staticmethod
    def parse(text: str) -> Grant | None:
        """Read what `str` has written. Return None for any other text."""
        if len(text := text.strip()) > MAX_GRANT or not text.startswith(PREFIX):
            return None
        try:
            grant: Grant = _CONVERTER.unpack(
                unpack(base64.urlsafe_b64decode(text[len(PREFIX) :])), Budget(MAX_TRUSTEES)
            )
        except ValueError, WireError:
            return None
        return grant


_CONVERTER = converter_for(Grant)


class SpentScores:
    """Counts the scores that were given under each grant. A participant uses a subclass that outlives its process."""

    def __init__(self) -> None:
        self._spent: Counter[str] = Counter()

    def standing_budget(self, grant: str) -> int:
        """Return the scores that this member's copy of its club's log allows a grant; 0 for any other grant."""
        return 0

    def spend(self, grant: str, tokens: int, budget: int) -> int:
        """Count tokens unless they exceed the budget; return how many were left before. Raises OSError."""
        left = budget - self._spent[grant]
        self._spent[grant] += tokens if tokens <= left else 0
        return left


@dataclass(frozen=True)
class ScoreRules:
    """What a run's settings say about scores."""

    is_head_public: bool = False
    owner: str = ""
    training: str = ""
    trustees: tuple[str, ...] = ()
    threshold: int = 1

    def refusal(self, opened: OpenRoute, spent: SpentScores, *, charges: bool) -> str:
        """Return why a route may not have what it asks for, or nothing. With `charges`, its grant pays for it."""
        if self.is_head_public or opened.is_base or not (opened.score_from or opened.rule.bias):
            return ""
        if opened.alternatives or opened.rule.bias:
            return "This model's head is not public, and `top_logprobs` or `logit_bias` would give it away."
        if not self.trustees:
            return "This model's head is not public, and no trustees can grant scores: evaluate its checkpoint instead."
        if (grant := Grant.parse(opened.grant)) is None:
            return "This model's head is sealed, so scores need a grant. Its trustees run `tessera trustee grant`."
        budget = spent.standing_budget(grant.id)
        if not budget and (why := self._why_invalid(grant, opened)):
            return why
        tokens = opened.prompt_tokens + opened.max_tokens - opened.score_from
        try:
            left = spent.spend(grant.id, tokens * charges, budget or grant.tokens)
        except OSError as error:
            return f"The last stage cannot record what the grant has spent: {error.strerror or error}."
        if tokens <= left:
            return ""
        command = f"tessera trustee grant {self.training} --training --tokens {max(budget, tokens)}"
        more = f" `{command}` asks for more." if budget else ""
        return f"The request needs {tokens:,} scores, and its grant has {max(0, left):,} left.{more}"

    def _why_invalid(self, grant: Grant, opened: OpenRoute) -> str:
        if not grant.tokens:
            return "The last stage has not heard that the trustees allow these scores."
        if (grant.owner, grant.training, grant.commit) != (self.owner, self.training, step_of(opened.version)):
            return f"The grant is not for commit {step_of(opened.version)} of {self.training}, which answers here."
        if grant.account != opened.account:
            return "The grant is for another API key."
        if (signers := grant.signers(self.trustees)) < self.threshold:
            return f"The grant needs the signatures of {self.threshold} trustees, and has {signers}."
        return ""
