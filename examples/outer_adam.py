"""A custom outer optimizer: Adam. Run it with `python outer_adam.py [section.key=value ...]`."""

import sys
from collections.abc import Iterable
from typing import Any

import torch

import tessera


@tessera.register("outer_optimizer", "outer_adam")
class OuterAdam(torch.optim.Optimizer):
    """Adam on how far the replicas have moved in a round (FedAdam; Reddi et al., arXiv 2003.00295).

    Adam's steps have a fixed size, but rounds move less as the inner learning rate decays. So each parameter's step is
    scaled by the root mean square of its round, and a rate of 1 moves about as far as the plain mean of the replicas.

    Args:
        params: the weights with which the round began. Their gradients are those weights minus the replicas' mean.
        lr: `averaging.outer_lr`.
        beta1: decay rate of the first moment, from round to round.
        beta2: decay rate of the second moment.
        eps: added to the denominator.
    """

    def __init__(
        self, params: Iterable[Any], lr: float, beta1: float = 0.3, beta2: float = 0.9, eps: float = 1e-12
    ) -> None:
        super().__init__(params, {"lr": lr, "beta1": beta1, "beta2": beta2, "eps": eps})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """End a round. Tessera gives these operations the same bits on all replicas."""
        for group in self.param_groups:
            for weight in group["params"]:
                state = self.state[weight]
                if not state:
                    state.update(step=0, mean=torch.zeros_like(weight), squares=torch.zeros_like(weight))
                state["step"] += 1
                size = weight.grad.square().mean().sqrt()
                moved = weight.grad / (size + group["eps"])
                mean = state["mean"].lerp_(moved, 1 - group["beta1"]) / (1 - group["beta1"] ** state["step"])
                squares = state["squares"].lerp_(moved.square(), 1 - group["beta2"])
                denominator = (squares / (1 - group["beta2"] ** state["step"])).sqrt() + group["eps"]
                weight.sub_(mean / denominator * size, alpha=group["lr"])


CONFIG = {
    "averaging": {"interval": 4, "growth": 0, "outer_optimizer": "outer_adam", "outer_lr": 1.0},
    "model": {"num_layers": 4},
    "train": {"steps": 20, "num_microbatches": 4},
    "layout": {"stages": 2, "replicas": 2, "max_model_share": 0.6},
    "faults": ["kill stage-1/0 at step 6"],
}

if __name__ == "__main__":
    result = tessera.simulate(CONFIG, sys.argv[1:], progress=True)
    print(f"Through a kill, the loss went from {result.losses[0]:.2f} to {result.losses[-1]:.2f}.")
