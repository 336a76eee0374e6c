"""Keeps the custom parts that a program registers, and passes them to the processes that it starts.

A *part* is a class or function of the user's, such as a block or a loss, that a config refers to by name. Training
happens in other processes, so `hand_over` pickles the parts into a folder, where `sharding.parts` finds them. Each part
gets a hash of its code, by which a run recognizes it.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import sys
import threading
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Literal, TypeVar, get_args, overload

import cloudpickle

from tessera.errors import ConfigError

Kind = Literal["block", "loss", "source", "callback", "codec", "optimizer", "outer_optimizer", "schedule"]
T = TypeVar("T", bound=Callable[..., Any])

VARIABLE = "TESSERA_REGISTERED_PARTS"
"""Names the folder of `hand_over`. It is copied from `sharding.parts`, which `import tessera` does not load."""
BUILT_IN = {
    "codec": ("dense", "quantized", "transform"),
    "optimizer": ("adamw", "sgd", "muon"),
    "outer_optimizer": ("nesterov",),
    "schedule": ("cosine", "constant", "wsd", "linear"),
}
"""The names that are taken, as in `sharding.parts`."""
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")

_parts: dict[tuple[str, str], Callable[..., Any]] = {}
_pickling = threading.Lock()
"""Guards cloudpickle's list of modules to pickle by value, which the whole process shares."""


@overload
def register(kind: Kind, name: str) -> Callable[[T], T]: ...
@overload
def register[T: Callable[..., Any]](kind: Kind, name: str, part: T) -> T: ...
def register[T: Callable[..., Any]](kind: Kind, name: str, part: T | None = None) -> T | Callable[[T], T]:
    """Give a class or a function a name for configs, in place of any earlier one. It is also a decorator.

    - `block`, for `model.block=NAME`: `part(model, **model.block_options)` returns a torch module that maps the
      residual stream [batch, tokens, hidden size] to the same shape. A part with the argument `layer_index` also
      gets its layer's number. See `tessera.nn`.
    - `loss`, for `train.loss=NAME`: `part(logits, labels, **train.loss_options)` gets [tokens, vocabulary] and
      [tokens], and returns each token's loss, or their mean.
    - `source`, for `data.source=part:NAME`: `part()` yields texts, conversations, sequences of token ids, or rows
      as dicts, such as `input_ids` with `labels` and further columns. Or it returns a Ray Dataset of such rows.
      A live source, `part(model)`, gets a `LiveModel`, and yields the rows of one round at a time.
    - `callback`, for `telemetry.callbacks=[NAME]`: `part()` returns a callback.
    - `codec`, for `codec.name=NAME`: `part(model, **codec.options)` returns an object with `encode` and `decode`,
      or with modules `sender` and `receiver` that learn.
    - `optimizer`, for `optimizer.name=NAME`, and `outer_optimizer`, for `averaging.outer_optimizer=NAME`: see
      docs/howto/methods.md.
    - `schedule`, for `optimizer.schedule=NAME`: `part(step, **optimizer.schedule_options)` returns the factor of
      `optimizer.lr` for each step from 0 on, as for torch's `LambdaLR`. It also gets those of `total_steps`,
      `warmup_steps` and `min_lr_ratio` that it has as arguments.

    A package does the same by entry points in the groups `tessera.blocks`, `tessera.codecs`, and so on for each kind.
    Those reach the command line and other machines, as does `module:attribute` in the working folder.
    Raises ConfigError.
    """
    if kind not in get_args(Kind):
        raise ConfigError(f"The kind of a part is one of {', '.join(get_args(Kind))}, but not {kind!r}.")
    if not isinstance(name, str) or not NAME.fullmatch(name):
        raise ConfigError(f"The name of a part has up to 64 letters, digits, dots and hyphens, unlike {name!r}.")
    if name in BUILT_IN.get(kind, ()):
        raise ConfigError(f"The {kind} {name!r} is built in. Give yours another name.")
    if part is None:
        return lambda decorated: register(kind, name, decorated)
    if not callable(part):
        raise ConfigError(f"The {kind} {name!r} must be a class or a function, but is a {type(part).__name__}.")
    _parts[kind, name] = part
    return part


def callback_class(name: str) -> Callable[..., object]:
    """Return what makes the callback of this name, without importing it yet. Raises ConfigError."""
    if ("callback", name) in _parts:
        return _parts["callback", name]
    from orchestrator.config.named_parts import allow_named
    from sharding.parts import PartError, find_part

    allow_named(name)  # neither a checkpoint nor a ticket can name a callback
    try:
        part = find_part("callback", name)
    except PartError:
        raise ConfigError(
            f"telemetry.callbacks: {name!r} is neither registered nor installed, nor in the working folder."
        ) from None
    return lambda: part.load()()


def named_callback(name: str) -> object:
    """Return a new callback of the class that has this name. Raises ConfigError."""
    make = callback_class(name)
    try:
        return make()
    except Exception as error:
        raise ConfigError(f"The callback {name!r} cannot be made: {type(error).__name__}: {error}") from error


def hand_over(folder: Path) -> dict[str, str]:
    """Write all parts but callbacks into a private folder; return the variables that lead other processes there.

    Callbacks run in this process. The folder gets a pickle for each other part, and `parts.json`:

        {"parts": {"loss focal": {"module": "__main__", "file": "0.pickle", "hash": ...}}, "path": [...]}
    """
    listed = {}
    for number, ((kind, name), part) in enumerate(list(_parts.items())):
        if kind != "callback":
            listed[f"{kind} {name}"] = _written(kind, name, part, folder / f"{number}.pickle")
    if not listed:
        return {}
    path = [os.path.abspath(place) for place in sys.path]
    (folder / "parts.json").write_text(json.dumps({"parts": listed, "path": path}))
    return {VARIABLE: str(folder)}


def in_this_process() -> contextlib.AbstractContextManager[None]:
    """Return a context in which this process itself finds the parts, with the hashes that `hand_over` gives them."""
    from sharding.parts import Part, source_hash, using_parts

    def as_part(kind: str, part: Callable[..., Any]) -> Part:
        module, attribute = _origin(part)
        return Part(f"{module}:{attribute}", _own_hash(kind, part) or source_hash(module, attribute), lambda: part)

    return using_parts({(kind, name): cache(partial(as_part, kind, part)) for (kind, name), part in _parts.items()})


def _origin(part: Callable[..., Any]) -> tuple[str, str]:
    """Return the module of a part, and its name there."""
    inner = part.func if isinstance(part, partial) else part
    return getattr(inner, "__module__", None) or "", getattr(inner, "__qualname__", "<object>")


def _own_hash(kind: str, part: Callable[..., Any]) -> str:
    """Return the hash of the definition of a part that cannot be imported by name, such as a script's or a lambda.

    Return "" for an importable part, which `sharding.parts.source_hash` hashes from its source files instead.
    """
    if kind == "source":  # no run compares its hash: the data have a fingerprint
        return "none"
    module, attribute = _origin(part)
    if _can_import(module) and not isinstance(part, partial) and "<" not in attribute:  # <lambda>, <locals>
        return ""
    from sharding.definition_hash import definition_hash

    return definition_hash(part, module)


def _written(kind: str, name: str, part: Callable[..., Any], path: Path) -> dict[str, str]:
    """Pickle a part to `path`, by name if others can import it and else by value. Return its entry for parts.json.

    A failure is recorded in the entry and not raised, since it matters only to a run that uses the part.
    """
    module, attribute = _origin(part)
    is_importable = _can_import(module)
    by_value_module = None if is_importable or module == "__main__" else sys.modules.get(module)
    entry = {"module": module, "attribute": attribute, "file": path.name, "hash": "", "problem": ""}
    try:
        path.write_bytes(_pickled(part, by_value_module, _pickler(kind), keeps_files=True))
        entry["hash"] = _own_hash(kind, part)
    except Exception as error:  # whatever the objects that it refers to raise
        entry["problem"] = f"The {kind} {name!r} cannot be sent to another process: {error}. Create that inside of it."
    return entry | _source(part) if kind in ("block", "codec") else entry


def _source(block: Callable[..., Any]) -> dict[str, str]:
    """Return the source for an export, and its hash. A pickled copy of the part no longer shows it."""
    from sharding.block_source import SourceError, block_source, code_hash

    try:
        return {"source": block_source(block), "code_hash": code_hash(block)}
    except SourceError as error:
        return {"source_problem": str(error), "code_hash": ""}


def _pickler(kind: str) -> Any:
    """Return the cloudpickle module for a kind of part.

    A source gets Ray's cloudpickle if this process is connected to Ray. Only that one records the owner of a Ray
    Dataset's objects, without which a reader waits forever.
    """
    ray: Any = sys.modules.get("ray")
    is_connected = ray is not None and hasattr(ray, "is_initialized") and ray.is_initialized()
    return ray.cloudpickle if is_connected and kind == "source" else cloudpickle


def _pickled(part: object, copied: ModuleType | None, pickler: Any, *, keeps_files: bool = False) -> bytes:
    """Pickle a part, with the code that it needs of the module `copied`.

    keeps_files: whether code keeps the name of its file, which a traceback needs and a hash must not have.
    """

    class WithFiles(pickler.Pickler):  # type: ignore[misc]
        def reducer_override(self, value: object) -> Any:
            if not isinstance(value, CodeType):
                return super().reducer_override(value)
            # cloudpickle has put a placeholder where the code's file name was. Put the name back.
            make, arguments = self.dispatch_table[CodeType](value)
            return make, tuple(value.co_filename if item == "<dynamic-code>" else item for item in arguments)

    written = io.BytesIO()
    with _pickling, contextlib.ExitStack() as stack:
        if copied is not None and copied.__name__ not in pickler.list_registry_pickle_by_value():
            pickler.register_pickle_by_value(copied)
            stack.callback(pickler.unregister_pickle_by_value, copied)
        if not keeps_files:
            return bytes(pickler.dumps(part))
        WithFiles(written).dump(part)
    return written.getvalue()


def _can_import(module: str) -> bool:
    """Whether another process with our `sys.path` would find a module."""
    top = module.partition(".")[0]
    return top not in ("", "__main__", "__mp_main__") and any(finder.find_spec(top, None) for finder in sys.meta_path)
