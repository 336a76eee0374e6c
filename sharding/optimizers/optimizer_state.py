"""Finds what a custom optimizer has changed since it was built, and gives that to a new one.

`OptimizerState` takes a fingerprint of the optimizer's attributes right after it is built, and compares with that
whenever a state is saved. A *holder* is an object whose attributes are searched: the optimizer, its helpers, and the
groups of inner optimizers. A *vector* is the packed state of one parameter (`packed_state.py`).

`optimizer.state[weight]` and the groups are always saved. Beyond those, an optimizer may count in an attribute, keep a
dict by weight, or wrap another optimizer. Each such value is an `Entry`. One that belongs to no weight is saved with
every weight, so that any layout finds it.
"""

from __future__ import annotations

import dataclasses
import math
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_leaves, tree_map_only

from sharding.optimizers.groups import Group
from sharding.optimizers.packed_state import outline, pack, tensor_values, unpack

Saved = tuple[dict[str, Any], Group]
"""The state of a parameter, and what the optimizer has changed in its group, where some count their steps."""
ENTRIES = "tessera.entries"
"""The key among those changes that has the entries. Without entries it is absent."""
BY_KEY = "key"
BY_WEIGHT = "weight"
BY_ID = "id"
BY_NAME = "name"
MAX_DEPTH = 3
COMPARED_ELEMENTS = 4096
"""A larger tensor is not copied to find out whether it changes."""
TEXT_PER_VALUE = 16
"""The room in a vector for the text of one plain value."""


@dataclass(frozen=True)
class Entry:
    """An attribute, or one item of a dict in an attribute.

    Examples, by the optimizer's own code:

                             holder     attribute   indexed     key       weights
        self.count           ""         "count"     ""          None      ()
        self.inner.count     "inner."   "count"     ""          None      ()
        self.stats["mean"]   ""         "stats"     BY_KEY      "mean"    ()
        self.norms[weight]   ""         "norms"     BY_WEIGHT   None      (that weight's name,)

    `BY_ID` is for `self.norms[id(weight)]`, and `BY_NAME` for a dict by parameter name. These keys are not saved:
    `load` makes them from the new optimizer's parameter.
    """

    holder: str
    """The path to the object that has the attribute, such as `inner.`; empty for the optimizer itself."""
    attribute: str
    indexed: str
    """How the dict is indexed, such as `BY_WEIGHT`; empty for a whole attribute."""
    key: Any
    """The key with `BY_KEY`; otherwise None."""
    value: Any
    weights: tuple[str, ...] = ()
    """The parameters that it belongs to; empty if it belongs to all."""

    @property
    def label(self) -> str:
        """The attribute's name for users."""
        return self.holder + self.attribute

    @property
    def saved(self) -> list[Any]:
        """What a checkpoint has of it."""
        return [self.holder, self.attribute, self.indexed, self.key, self.value]


Choice = Callable[[Entry], bool]
"""Says whether an entry is saved."""


def scalars(*, only_counts: bool) -> Choice:
    """Choose single values, which need no room of their own.

    only_counts: leave out real numbers. One that measures time would make the states of replicas differ.
    """

    def is_chosen(entry: Entry) -> bool:
        value = entry.value
        if not isinstance(entry.key, str | None):
            return False
        if isinstance(value, Tensor):
            return value.numel() == 1 and not (only_counts and value.is_floating_point())
        return isinstance(value, int if only_counts else int | float | str | None)

    return is_chosen


def labelled(labels: Collection[str]) -> Choice:
    """Choose the entries of these attributes."""
    return lambda entry: entry.label in labels


def can_save(value: Any) -> bool:
    """Whether a vector can take a value."""
    try:
        outline(value, [])
    except TypeError, RecursionError:
        return False
    return True


def room_for(value: Any) -> int:
    """Return about how many values of a vector this takes with its text. It is the same on all machines."""
    return tensor_values(value) + TEXT_PER_VALUE * len(tree_leaves(outline(value, [])))


def check_saved(saved: Any) -> Saved:
    """Return an unpacked state if `OptimizerState.load` can take it. Raises ValueError otherwise."""
    match saved:
        case (dict() as state, dict() as changes) if "params" not in changes:
            entries = changes.get(ENTRIES, [])
            if isinstance(entries, list) and all(map(_is_entry, entries)):
                return state, changes
    raise ValueError("the state of the custom optimizer is malformed.")


def _is_entry(saved: Any) -> bool:
    match saved:
        case [str(), str(), str() as indexed, key, _]:
            return indexed in ("", BY_KEY, BY_WEIGHT, BY_ID, BY_NAME) and _is_plain_key(key)
    return False


def _is_plain_key(key: Any) -> bool:
    if isinstance(key, tuple):
        return all(map(_is_plain_key, key))
    return isinstance(key, str | int | float | None)


class OptimizerState:
    """Reads and writes an optimizer's state by parameter. Make it right after the optimizer, before its first step.

    Args:
        optimizer: a custom one.
        parameters: its parameters by name.
        is_saved: chooses among the entries that have changed.
    """

    def __init__(self, optimizer: Optimizer, parameters: Mapping[str, Tensor], is_saved: Choice) -> None:
        self._optimizer = optimizer
        self._parameters = dict(parameters)
        self._is_saved = is_saved
        self._names = {id(parameter): name for name, parameter in parameters.items()}
        self._groups = {name: group for group in optimizer.param_groups for name in self._names_in(group)}
        self._first_settings = {id(group): _settings(group) for group in optimizer.param_groups}
        self._holders: list[tuple[str, dict[str, Any], tuple[str, ...]]] = []
        """The path to each object's attributes, or to a group of an inner optimizer, and the weights of that group."""
        self._held = {id(group) for group in optimizer.param_groups}
        self._add_holder("", optimizer, 0)
        self._first = {_place(entry): _fingerprint(entry.value) for entry in self._entries()}

    def read(self, *, repeats: bool = True) -> dict[str, Saved]:
        """Return the state of each parameter. It shares the optimizer's tensors.

        repeats: whether an entry that belongs to several parameters goes with each of them, or only with the first.
        """
        entries: dict[str, list[Any]] = {name: [] for name in self._parameters}
        for entry in self.changed(or_large=True):
            if self._is_saved(entry):
                for name in islice(entry.weights or self._parameters, None if repeats else 1):
                    entries[name].append(entry.saved)
        in_groups = {id(group): self.changes_in(group) for group in self._optimizer.param_groups}
        by_parameter = {}
        for name, parameter in self._parameters.items():
            changes = dict(in_groups.get(id(self._groups.get(name)), {}))
            if entries[name]:
                changes[ENTRIES] = sorted(entries[name], key=lambda saved: repr(saved[:4]))
            by_parameter[name] = (dict(self._optimizer.state.get(parameter, {})), changes)
        return by_parameter

    def changes_in(self, group: Group) -> Group:
        """Return the settings of a group that the optimizer has changed."""
        first = self._first_settings.get(id(group), {})
        return {key: group[key] for key, value in _settings(group).items() if key not in first or first[key] != value}

    def changed(self, *, or_large: bool = False) -> Iterator[Entry]:
        """Yield the entries that are new or have changed; with `or_large` also those that are too large to tell."""
        for entry in self._entries():
            place = _place(entry)
            fingerprint = _fingerprint(entry.value)
            if place not in self._first or fingerprint != self._first[place] or (or_large and fingerprint is None):
                yield entry

    def load(self, name: str, saved: Saved) -> None:
        """Take a parameter's state, whose tensors the optimizer may keep."""
        state, changes = saved
        parameter = self._parameters[name]
        self._optimizer.state[parameter] = _on_device(state, parameter.device)
        settings = {key: value for key, value in changes.items() if key != ENTRIES}
        self._groups.get(name, {}).update(_on_device(settings, parameter.device))
        for holder, attribute, indexed, key, value in changes.get(ENTRIES, ()):
            attributes = self._attributes(holder, name)
            present = attributes.get(attribute)
            # A saved value never replaces a method, a helper or the optimizer's lists of parameters.
            if callable(present) or id(present) in self._held or attribute in ("params", "param_groups"):
                continue
            if isinstance(value, dict):
                value = _on_device(value, parameter.device)
            elif not (isinstance(value, Tensor) and value.numel() == 1 and not value.is_floating_point()):
                # All tensors but a single integer, such as a counter, move to the parameter's device.
                value = tree_map_only(Tensor, lambda tensor: tensor.to(parameter.device), value)
            if not indexed:
                attributes[attribute] = value
                continue
            if not isinstance(present, dict):
                attributes[attribute] = {}
            keys = {BY_KEY: key, BY_WEIGHT: parameter, BY_ID: id(parameter), BY_NAME: name}
            attributes[attribute][keys[indexed]] = value

    def _attributes(self, holder: str, name: str) -> dict[str, Any]:
        """Return the attributes of the holder at this path, for a parameter.

        If the optimizer's source has changed since its state was saved, the holder may be gone. The dict is then empty.
        """
        for path, attributes, weights in self._holders:
            if path == holder and (not weights or name in weights):
                return attributes
        return {}

    def _names_in(self, group: Group) -> tuple[str, ...]:
        return tuple(self._names[id(member)] for member in group["params"] if id(member) in self._names)

    def _add_holder(self, path: str, holder: object, depth: int) -> None:
        """Register an object, its parameter groups and, recursively, its helpers as holders."""
        self._held.add(id(holder))
        self._holders.append((path, vars(holder), ()))
        for number, group in enumerate(holder.param_groups if isinstance(holder, Optimizer) else ()):
            if id(group) not in self._held:
                self._held.add(id(group))
                weights = self._names_in(group)
                self._holders.append((f"{path}param_groups[{'' if weights else number}].", group, weights))
        if depth == MAX_DEPTH:
            return
        for attribute, value in vars(holder).items():
            for index, member in _members(value):
                if id(member) not in self._held and self._is_helper(member):
                    self._add_holder(f"{path}{attribute}{index}.", member, depth + 1)

    def _is_helper(self, value: object) -> bool:
        """Whether an object is a part of the optimizer, unlike a logger or a model that it only refers to."""
        if not hasattr(value, "__dict__") or isinstance(value, Tensor | nn.Module | type):
            return False
        package = type(value).__module__.partition(".")[0]
        is_own = package == type(self._optimizer).__module__.partition(".")[0] or package == "types"
        return is_own or isinstance(value, Optimizer | LRScheduler)

    def _entries(self) -> Iterator[Entry]:
        """Yield every attribute of the holders that may be state. A dict gives one entry for each item."""
        storages = {
            id(storage): storage for storage in (parameter.untyped_storage() for parameter in self._parameters.values())
        }

        def is_state(value: Any) -> bool:
            """Whether a value is state. A reference to a weight or a helper is not: the new optimizer has its own."""
            for leaf in tree_leaves(value):
                if id(leaf) in self._held or callable(leaf):
                    return False
                if isinstance(leaf, Tensor) and (leaf.is_sparse or id(leaf.untyped_storage()) in storages):
                    return False
            return True

        for path, attributes, weights in self._holders:
            for attribute, value in attributes.items():
                if attribute in ("params", "param_names", "param_groups"):
                    continue
                whole = Entry(path, attribute, "", None, value, weights)
                entries = self._items(whole) if isinstance(value, dict) else [whole]
                for entry in entries:
                    if is_state(entry.value):
                        yield entry

    def _items(self, whole: Entry) -> Iterator[Entry]:
        """Split a dict into entries, each of which notes whether its key is a weight, an id, a name or plain."""
        for key, value in whole.value.items():
            if id(key) in self._names:
                if whole.value is not self._optimizer.state:
                    yield dataclasses.replace(whole, indexed=BY_WEIGHT, value=value, weights=(self._names[id(key)],))
            elif isinstance(key, int) and key in self._names:
                yield dataclasses.replace(whole, indexed=BY_ID, value=value, weights=(self._names[key],))
            elif isinstance(key, str) and key in self._parameters:
                yield dataclasses.replace(whole, indexed=BY_NAME, value=value, weights=(key,))
            elif _is_plain_key(key):
                yield dataclasses.replace(whole, indexed=BY_KEY, key=key, value=value)


class WholeState:
    """All that can be saved of an optimizer, for a training in one process that goes on with the same parameters."""

    def __init__(self, optimizer: Optimizer, parameters: Mapping[str, Tensor]) -> None:
        self._state = OptimizerState(optimizer, parameters, lambda entry: can_save(entry.value))

    def save(self) -> Tensor:
        """Return the optimizer's state as one vector, which `torch.load` reads without unpickling anything."""
        return pack(self._state.read(repeats=False))

    def load(self, vector: Tensor) -> None:
        """Continue with such a vector."""
        for name, saved in unpack(vector).items():
            self._state.load(name, saved)


def _members(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield a value, or the members of a list or of a dict with their indices."""
    if isinstance(value, list | tuple):
        yield from ((f"[{number}]", member) for number, member in enumerate(value))
    elif isinstance(value, dict):
        yield from ((f"[{key!r}]", member) for key, member in value.items() if isinstance(key, str))
    else:
        yield "", value


def _place(entry: Entry) -> tuple[Any, ...]:
    return entry.label, entry.indexed, entry.key, entry.weights[:1]


def _fingerprint(value: Any, most: float = COMPARED_ELEMENTS) -> Any:
    """Return something that compares by value; None if its tensors have more than `most` elements."""
    tensors: list[Tensor] = []
    try:
        described = outline(value, tensors)
    except TypeError, RecursionError:
        return id(value), len(value) if isinstance(value, list | set | deque) else 0
    if sum(tensor.numel() for tensor in tensors) > most or any(tensor.is_meta for tensor in tensors):
        return None
    return repr((described, [tensor.tolist() for tensor in tensors]))


def _settings(group: Group) -> Group:
    """Return the entries of a group that can be saved, in a form that compares by value. The schedule sets `lr`."""
    settings = {}
    for key in sorted(group.keys() - {"params", "param_names", "lr"}):
        if can_save(group[key]):  # unlike a function, which the constructor sets again
            settings[key] = _fingerprint(group[key], most=math.inf)
    return settings


def _on_device(values: dict[str, Any], device: torch.device) -> dict[str, Any]:
    """Return a state with its tensors on a device. As in torch's `load_state_dict`, a step count stays on the CPU."""
    return {
        key: value if key == "step" else tree_map_only(Tensor, lambda tensor: tensor.to(device), value)
        for key, value in values.items()
    }
