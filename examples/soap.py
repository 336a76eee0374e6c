"""A custom optimizer: SOAP. Run it with `python soap.py [section.key=value ...]`."""

import sys
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

import tessera


@tessera.register("optimizer", "soap")
class Soap(torch.optim.Optimizer):
    """Adam in the eigenbases of the gradient's covariances (Vyas et al., arXiv 2409.11321).

    Only the matrices of the decoder blocks are rotated. Embedding, head and norms have plain AdamW.

    Args:
        params: Tessera's groups, each with its `lr`, `weight_decay` and `hidden`.
        lr: the peak learning rate.
        beta1: decay rate of the momentum.
        beta2: decay rate of the second moment and of the covariances.
        eps: added to the denominator.
        sides: 2 for a basis on both sides of a matrix; 1 for its shorter side only, which needs far less memory.
        every: the steps between two renewals of the bases.
    """

    def __init__(
        self,
        params: Iterable[Any],
        lr: float,
        beta1: float = 0.9,
        beta2: float = 0.99,
        eps: float = 1e-10,
        sides: int = 2,
        every: int = 16,
    ) -> None:
        if sides not in (1, 2) or every < 1:
            raise ValueError("sides must be 1 or 2, and every at least 1")
        settings = {"beta1": beta1, "beta2": beta2, "eps": eps, "sides": sides, "every": every}
        super().__init__(params, {"lr": lr, "weight_decay": 0.0, "hidden": False, **settings})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Update all parameters that have a gradient."""
        for group in self.param_groups:
            for weight in group["params"]:
                if weight.grad is not None:
                    update = self._update(weight.grad, self.state[weight], group)
                    weight.mul_(1 - group["lr"] * group["weight_decay"]).sub_(update, alpha=group["lr"])

    def _update(self, gradient: Tensor, state: dict[str, Any], group: dict[str, Any]) -> Tensor:
        if not state:
            state.update(step=0, momentum=torch.zeros_like(gradient), squares=torch.zeros_like(gradient))
        state["step"] += 1
        # The first steps count equally, which corrects the bias. A replica that joins begins here, too.
        newest = max(1 - group["beta2"], 1 / state["step"])
        momentum = state["momentum"].lerp_(gradient, 1 - group["beta1"])
        if not group["hidden"]:
            size = state["squares"].lerp_(gradient.square(), newest).sqrt().add_(group["eps"])
            adam: Tensor = momentum / size / (1 - group["beta1"] ** state["step"])
            return adam
        bases = self._bases(gradient, state, group, newest)
        size = state["squares"].lerp_(rotated(gradient, bases).square(), newest).sqrt().add_(group["eps"])
        ahead = gradient.lerp(momentum, group["beta1"])  # Nesterov's
        # Just after a renewal the second moments are still those of the old bases, and a few are far too small.
        update = (rotated(ahead, bases) / size).clamp_(-1, 1)
        return rotated(update, {side: basis.T for side, basis in bases.items()})

    def _bases(
        self, gradient: Tensor, state: dict[str, Any], group: dict[str, Any], newest: float
    ) -> dict[str, Tensor]:
        rows = {"left": gradient, "right": gradient.T}
        if group["sides"] == 1:
            del rows["right" if gradient.shape[0] <= gradient.shape[1] else "left"]
        for side, matrix in rows.items():
            product = matrix @ matrix.T
            covariance = state.setdefault(side, product).lerp_(product, newest)
            if state["step"] <= 4 or (state["step"] - 1) % group["every"] == 0:
                state[f"{side}_basis"] = eigenvectors(covariance)
        return {side: state[f"{side}_basis"] for side in rows}


def eigenvectors(covariance: Tensor) -> Tensor:
    """Return the eigenvectors of a covariance as columns."""
    scaled = covariance / covariance.diagonal().mean().clamp(min=1e-30)
    vectors: Tensor = torch.linalg.eigh(scaled + 1e-6 * torch.eye(len(scaled), device=scaled.device)).eigenvectors
    return vectors


def rotated(matrix: Tensor, bases: dict[str, Tensor]) -> Tensor:
    """Return a matrix in the bases of its sides."""
    if "left" in bases:
        matrix = bases["left"].T @ matrix
    if "right" in bases:
        matrix = matrix @ bases["right"]
    return matrix


CONFIG = {
    "optimizer": {"name": "soap", "options": {"sides": 1}},
    "averaging": {"interval": 4, "growth": 0},  # eigenvectors differ between machines, so SOAP needs local steps
    "model": {"num_layers": 4},
    "train": {"steps": 20, "num_microbatches": 4},
    "layout": {"stages": 2, "replicas": 2, "max_model_share": 0.6},
    "faults": ["kill stage-1/0 at step 6"],
}

if __name__ == "__main__":
    result = tessera.simulate(CONFIG, sys.argv[1:], progress=True)
    print(f"Through a kill, the loss went from {result.losses[0]:.2f} to {result.losses[-1]:.2f}.")
