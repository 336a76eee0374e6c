"""How a model in this process chooses its tokens. `sharding.sampling.token_choice` does that, as for a served one.

Legend: V vocabulary.
"""

from __future__ import annotations

from dataclasses import dataclass

from sharding.sampling_options import LocalOptions


@dataclass(frozen=True)
class Sampling(LocalOptions):
    """How tokens are chosen, with the options of the API. Raises ValueError for a value out of range."""


GREEDY = Sampling(temperature=0.0)
