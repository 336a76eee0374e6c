"""The console to which Tessera prints."""

from __future__ import annotations

from typing import Any

from rich.console import Console
from rich.text import Text


class PlainConsole(Console):
    """Prints text verbatim, since it has users' names, paths and commands. Styles come from `Text` and `style=`.

    rich would take `[bold]` in a name for markup, replace `:100:` in an IPv6 address by an emoji, and break a command
    in two lines, which then cannot be pasted.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, highlight=False, **options)

    def print(self, *objects: Any, **options: Any) -> None:
        """Print, and leave it to the terminal to wrap text. Tables and live displays are still fitted to the width."""
        options.setdefault("soft_wrap", all(isinstance(part, str | Text) for part in objects))
        super().print(*objects, **options)
