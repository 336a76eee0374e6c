"""Reads the questions of `tessera chat`. In a terminal, a pasted text is one question however many lines it has."""

from __future__ import annotations

import sys
from collections.abc import Iterator

from prompt_toolkit import PromptSession
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.keys import Keys
from prompt_toolkit.output import create_output

COMMANDS = ("/again", "/new")


def questions() -> Iterator[str]:
    """Yield them until the input ends. A pipe or a file has one in each line."""
    if not sys.stdin.isatty():
        yield from (line.strip() for line in sys.stdin)
        return
    keys = KeyBindings()
    keys.add("enter")(_enter)
    keys.add("escape", "enter")(lambda event: event.current_buffer.insert_text("\n"))
    session = PromptSession[str]("\n> ", key_bindings=keys, output=create_output(always_prefer_tty=True))
    while True:
        try:
            yield session.prompt().strip()
        except EOFError:
            return


def _enter(event: KeyPressEvent) -> None:
    """Most terminals mark a paste. In the others, its next line has arrived together with the end of this one."""
    waiting = [one.key for one in event.app.key_processor.input_queue if one.key != Keys.CPRResponse]
    has_more_text = any(not isinstance(key, Keys) for key in waiting)
    if has_more_text and event.current_buffer.text.strip() not in COMMANDS:
        event.current_buffer.insert_text("\n")
    else:
        event.current_buffer.validate_and_handle()
