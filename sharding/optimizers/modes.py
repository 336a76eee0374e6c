"""Optimizers with `train()` and `eval()`, such as schedule-free ones (Defazio et al., arXiv 2405.15682).

They take gradients at other weights than those which they give as their result, the evaluation weights. Going to those
and back rounds the weights, so here the training weights are always kept and put back as they were.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch


def takes(function: object, *arguments: object) -> bool:
    """Whether something can be called with these arguments. A library may use a name for another purpose."""
    if not callable(function):
        return False
    try:
        inspect.signature(function).bind(*arguments)
    except TypeError, ValueError:
        return False
    return True


def has_modes(optimizer: object) -> bool:
    """Whether an optimizer has both methods."""
    return takes(getattr(optimizer, "train", None)) and takes(getattr(optimizer, "eval", None))


@contextmanager
def evaluation_mode(optimizer: Any) -> Iterator[None]:
    """Let the parameters of an optimizer with modes have their evaluation weights meanwhile."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    training = [parameter.detach().clone() for parameter in parameters]
    with torch.no_grad():
        optimizer.eval()
    try:
        yield
    finally:
        with torch.no_grad():
            optimizer.train()
            for parameter, values in zip(parameters, training, strict=True):
                parameter.copy_(values)
