"""Gives the parameters of a user's module their usual values while its constructor runs, so that it can use them.

The *usual* values are Llama's initial ones (`initial_values.py`). *Stand-ins* are cheap random values that only let a
constructor run.

The layers of `tessera.nn` make their weights without values, as does a constructor with `torch.empty`. A value depends
on the parameter's name in the whole model, which exists only after the constructor. So a first call finds the names.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

Values = Callable[[str, Sequence[int]], Tensor]
"""Returns the values of a parameter from its name and shape."""
_PERIOD = 4099
"""A prime, so that the rows of a matrix of stand-ins differ."""


def with_usual_values[M: nn.Module](build: Callable[[], M], values: Values, first: Callable[[], M] | None = None) -> M:
    """Return the module that `build` makes. `first` is a cheaper way to make the same parameters.

    What `build` leaves without values has to be NaN, as it is in `seeded`.
    """
    made: list[tuple[nn.Module, str, Tensor]] = []
    with on_new_parameters(lambda *parameter: made.append(parameter)), with_stand_ins():
        module = (first or build)()
    modules = {id(submodule): name for name, submodule in module.named_modules()}
    parameters = {id(parameter): name for name, parameter in module.named_parameters()}
    # A parameter that was replaced has the name of its place, and one of a discarded layer has a number.
    names = (
        parameters.get(id(parameter)) or f"{modules.get(id(owner), number)}.{attribute}".removeprefix(".")
        for number, (owner, attribute, parameter) in enumerate(made)
    )

    def fill(owner: nn.Module, attribute: str, parameter: Tensor) -> None:
        _fill(owner, parameter, values, next(names, attribute))

    with on_new_parameters(fill):
        return build()


def with_stand_ins() -> contextlib.AbstractContextManager[None]:
    """Return a block in which new parameters without values get cheap ones, for a module whose values come later."""
    return on_new_parameters(lambda owner, name, parameter: _fill(owner, parameter, _stand_in, name))


@contextlib.contextmanager
def on_new_parameters(take: Callable[[nn.Module, str, Tensor], object]) -> Iterator[None]:
    """Call a function with each parameter that this thread gives a module while the block lasts."""
    thread = threading.get_ident()

    def hook(owner: nn.Module, name: str, parameter: Tensor) -> None:
        if threading.get_ident() == thread:  # the hook is that of the whole process
            take(owner, name, parameter)

    with register_module_parameter_registration_hook(hook):
        yield


def _fill(owner: nn.Module, parameter: Tensor, values: Values, name: str) -> None:
    """Replace a parameter's NaNs by `values`, unless it has no memory yet or torch initializes it itself."""
    is_drawn_later = type(owner).__module__.startswith("torch.") and hasattr(owner, "reset_parameters")
    if is_drawn_later or parameter.is_meta or nn.parameter.is_lazy(parameter):
        return
    data = parameter.data
    if (is_empty := data.isnan()).any():
        torch.where(is_empty, values(name, data.shape).to(data.dtype), data, out=data)


def _stand_in(name: str, shape: Sequence[int]) -> Tensor:
    count = torch.Size(shape).numel()
    pattern = torch.randn(_PERIOD, generator=torch.Generator().manual_seed(0))
    return pattern.repeat(-(-count // _PERIOD))[:count].view(tuple(shape))
