"""Sends a growing answer to a browser, as lines of JSON that have only what is new."""

from __future__ import annotations

import asyncio
import bisect
import json
import time
from collections.abc import AsyncGenerator
from typing import Any

from orchestrator.club.member_page.conversations import Answer
from orchestrator.club.member_page.rendering import rendered
from orchestrator.inference.gateway.long_chats import left_out_note

SHOW_S = 0.1
"""The least time between two renderings of a growing answer. A long one is rendered more rarely."""
QUIET_S = 20.0
"""After this time without news an empty object is sent, since browsers and proxies drop a silent connection."""


class Changes:
    """Remembers what one reader has of an answer."""

    def __init__(self) -> None:
        self._sent = Answer(state="partial")
        self._html = ""

    def of(self, answer: Answer) -> dict[str, Any]:
        """Return what she lacks.

        `more_text` and `more_reasoning` are appended. `more_html` replaces all but the first `kept_html` units of
        UTF-16, in which browsers count, since new text can close a mark that was open. Other fields replace theirs.
        """
        sent = self._sent
        change: dict[str, Any] = {}
        if answer.text != sent.text:
            html = rendered(answer.text)
            same = _common_start(self._html, html)
            change["more_text"] = answer.text[len(sent.text) :]
            change["kept_html"] = len(same.encode("utf-16-le")) // 2
            change["more_html"] = html[len(same) :]
            self._html = html
        if answer.reasoning != sent.reasoning:
            change["more_reasoning"] = answer.reasoning[len(sent.reasoning) :]
        if answer.model != sent.model:
            change["model"] = answer.model
        if (answer.state, answer.note, answer.left_out) != (sent.state, sent.note, sent.left_out):
            change |= {"state": answer.state, "note": answer.note, "left_out_note": left_out_note(answer.left_out)}
        self._sent = answer.model_copy()
        return change


def _common_start(one: str, other: str) -> str:
    lengths = range(1, len(one) + 1)
    return one[: bisect.bisect_left(lengths, True, key=lambda length: not other.startswith(one[:length]))]


def shown(answer: Answer, html: str) -> dict[str, Any]:
    """Return a whole answer as the page gets it."""
    return answer.model_dump(exclude={"correction"}) | {"html": html, "left_out_note": left_out_note(answer.left_out)}


async def answer_lines(answer: Answer, writing: asyncio.Task[None]) -> AsyncGenerator[bytes]:
    """Yield the changes of an answer while a task writes it. The last line has all of it, and `done`."""
    changes = Changes()
    sent_at = time.monotonic()
    seen: Answer | None = None
    while not writing.done() and answer.state in ("waiting", "writing"):
        began = time.monotonic()
        change: dict[str, Any] = {}
        if answer != seen:
            seen = answer.model_copy()
            change = await asyncio.to_thread(changes.of, seen)
        pause_s = max(SHOW_S, 10 * (time.monotonic() - began))
        if change or began > sent_at + QUIET_S:
            sent_at = began
            yield _line(change)
        await asyncio.wait([writing], timeout=pause_s)
    yield _line(shown(answer, await asyncio.to_thread(rendered, answer.text)) | {"done": True})


def _line(values: dict[str, Any]) -> bytes:
    return json.dumps(values, separators=(",", ":")).encode() + b"\n"
