"""The loss of direct preference optimisation (DPO; Rafailov et al., arXiv 2305.18290).

The score of an answer is the sum of the logarithms of its tokens' probabilities. A pair's *lead* (its log-ratio) is
the score of its chosen answer minus that of its rejected one. Of the reference model, the loss needs only these leads.

Legend: B sequences, P = B / 2 pairs.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import logsigmoid

from sharding.plan.pairs import NO_PAIR, NO_TALLY, PairPlan, PairTally, PassId


def leads(scores_B: Tensor) -> Tensor:
    """Return the lead of each pair."""
    return scores_B[0::2] - scores_B[1::2]


class PreferenceLoss:
    """Keeps the reference's leads, and computes the loss from them."""

    def __init__(self, plan: PairPlan) -> None:
        self.plan = plan
        self.reference = torch.zeros(plan.train.pairs + plan.train.held_out_pairs)
        """The reference's lead of each pair, on the CPU."""
        self.tally = NO_TALLY
        """The margins of the last call."""

    def __call__(self, id: PassId, first_row: int, scores_B: Tensor) -> Tensor:
        """Return the mean loss of the sequences of a microbatch from `first_row` on, which have these scores."""
        plan = self.plan
        lead_P = leads(scores_B)
        pairs_P = torch.tensor(plan.pairs_of(id)[first_row // 2 :][: len(lead_P)])
        if id.step < plan.steps.scoring[-1].stop:  # no update has been made, so the model is its own reference
            self.tally = NO_TALLY
            return -logsigmoid(plan.train.dpo_beta * (lead_P - lead_P.detach())).mean()
        margins_P = plan.train.dpo_beta * (lead_P - self.reference[pairs_P].to(lead_P.device))
        margins = margins_P[(pairs_P != NO_PAIR).to(lead_P.device)]
        self.tally = PairTally(len(margins), int((margins > 0).sum()), float(margins.detach().sum()))
        return -logsigmoid(margins).sum() * (plan.scale(id) / len(lead_P))

    def remember(self, first_pair: int, leads: Tensor) -> None:
        """Store the reference's leads of consecutive pairs. Those after the last pair are dropped."""
        place = self.reference[first_pair : first_pair + len(leads)]
        place.copy_(leads[: len(place)])
