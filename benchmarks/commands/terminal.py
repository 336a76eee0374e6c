"""Types commands as a user would, and keeps their processor times."""

from __future__ import annotations

import argparse
import contextlib
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from operator import truediv
from pathlib import Path
from statistics import median

from huggingface_hub.constants import HF_HOME

from benchmarks.commands.command import PARTS
from benchmarks.testbed.family_clock import FamilyClock
from benchmarks.testbed.loopback_club import loopback_club
from benchmarks.testbed.netlab.club import HANGS_S, Club, say

SIZES = ("small", "large")
OWN = "tessera"


class Terminal:
    """One user's home folder and shell. All methods raise RuntimeError if a command fails.

    A figure is named by the command and its input, such as `eval_large_s`. `eval_large_over_control` divides that by
    the control's time, and `eval_large_over_tree` by that of the checkout `--tree`.
    """

    def __init__(self, people: Club, part: str, options: argparse.Namespace) -> None:
        self.people = people
        self.user = people.host
        self.figures: dict[str, float] = {}
        self._commands = PARTS[part]
        self._wanted = set(self._commands if part in options.only else options.only)
        self._repeats: int = options.repeats
        self._tree = Path(options.tree).resolve() if options.tree else None

    def wants(self, *commands: str) -> bool:
        """Whether `--only` asks for one of these commands."""
        return bool(self._wanted.intersection(commands))

    def repeat(
        self,
        arguments: Sequence[str],
        size: str = "",
        *,
        controls: Mapping[str, str] | None = None,
        typed: str = "",
        reset: Callable[[], object] = lambda: None,
    ) -> dict[str, str]:
        """Time a command in turn with its controls, if it is wanted. Return what each has printed last, by name.

        Args:
            arguments: of `tessera`.
            size: the name of the input.
            controls: Python programs that do the same, by name. The command itself is called `OWN`.
            typed: the standard input.
            reset: is called before each run, so that none finds the work of another.
        """
        if not self.wants(command := self._command_of(arguments)):
            return {}
        contenders = {OWN: partial(self.user.run, *arguments, typed=typed)}
        contenders |= {name: partial(self._python, program) for name, program in (controls or {}).items()}
        if self._tree:
            contenders["tree"] = partial(self._in_tree, self._tree, contenders[OWN])
        times: dict[str, list[float]] = {name: [] for name in contenders}
        printed = {}
        for _ in range(self._repeats):
            for name, run in contenders.items():
                reset()
                with contextlib.closing(FamilyClock()) as clock:
                    printed[name] = run()
                    times[name].append(clock.seconds())
        own = times.pop(OWN)
        ratios = {f"over_{name}": median(map(truediv, own, other, strict=True)) for name, other in times.items()}
        self._keep(command, size, {"s": median(own)} | ratios)
        return printed

    def once(self, *arguments: str, size: str = "") -> str:
        """Time a command that cannot be repeated, or that later ones need. Return what it has printed."""
        with self.timing(self._command_of(arguments), size):
            return self.user.run(*arguments)

    @contextlib.contextmanager
    def timing(self, command: str, size: str) -> Iterator[None]:
        """Count all processes that are started within the block for a command."""
        with contextlib.closing(FamilyClock()) as clock:
            yield
            self._keep(command, size, {"s": clock.seconds()})

    def check_all_timed(self) -> None:
        """Fail if `PARTS` names a command that the part has not timed."""
        timed = {command for command in self._commands for name in self.figures if name.startswith(_name(command, ""))}
        if missing := self._wanted.intersection(self._commands) - timed:
            raise RuntimeError(f"These commands were not timed: {', '.join(sorted(missing))}.")

    def _command_of(self, arguments: Sequence[str]) -> str:
        return next(command for command in (" ".join(arguments[:2]), arguments[0]) if command in self._commands)

    def _keep(self, command: str, size: str, values: dict[str, float]) -> None:
        figures = {_name(command, size) + name: value for name, value in values.items()}
        self.figures |= figures
        say(", ".join(f"{name} {value:.2f}" for name, value in figures.items()))

    def _python(self, program: str) -> str:
        (self.user.folder / "control.py").write_text(program)
        (self.user.folder / "control.txt").unlink(missing_ok=True)
        if self.user.spawn([], "control.txt", module="control").wait(HANGS_S):
            raise RuntimeError(f"The control has failed: {self.user.said('control.txt')}")
        return self.user.said("control.txt")

    def _in_tree(self, tree: Path, run: Callable[[], str]) -> str:
        with self.user.exporting({"PYTHONPATH": str(tree)}):
            return run()


def _name(command: str, size: str) -> str:
    return re.sub(r"[ -]+", "_", f"{command} {size} ")


@contextlib.contextmanager
def terminal(home: Path, part: str, options: argparse.Namespace) -> Iterator[Terminal]:
    """Yield the terminal for a part of `PARTS`. Its commands have one thread, and only the Hub's cached models."""
    threads = dict.fromkeys(("OMP_NUM_THREADS", "RAYON_NUM_THREADS"), "1")
    usual = {"HF_HOME": HF_HOME, "COLUMNS": "200"}
    with loopback_club({"user": home}, threads | usual) as people:
        people.consents = False
        opened = Terminal(people, part, options)
        yield opened
        opened.check_all_timed()
