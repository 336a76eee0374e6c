"""Decides whether the public page offers the Tessera that runs here. A lab's changes to it may be private."""

from __future__ import annotations

import contextlib
from pathlib import Path

from rich.console import Console

from actors.participant.storage.state_dir import state_folder
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.environment.output.standard_streams import can_ask
from orchestrator.open_run.public_page.own_wheel import Wheel, own_wheel
from orchestrator.open_run.public_page.release_digest import RELEASE_DIGEST

NO_INSTALL = "none"
"""The value of `public.install` with which the page has no line that installs Tessera."""
OWN_CODE = "own"
"""The value of `public.install` with which the page offers the lab's changed Tessera."""
CHANGED = "The Tessera that runs here is not an unchanged release, so it may have code that is private."
WITHHELD = f"{CHANGED} The page offers no wheel of it, unless you set public.install={OWN_CODE}."


def offered_wheel(install: str) -> Wheel | None:
    """Return the wheel that the page may publish, given `public.install`. Raises OSError."""
    if install not in ("", OWN_CODE):
        return None
    wheel = own_wheel()
    return wheel if install == OWN_CODE or _is_public(wheel) else None


def ask_to_publish(console: Console) -> None:
    """Ask in a terminal whether a changed Tessera may be published. A yes holds until it changes again."""
    if not can_ask(console) or _is_public(wheel := own_wheel()):
        return
    question = f"{CHANGED}\nPublish it on the run's page, so that contributors can install it? (y/N) "
    with contextlib.suppress(EOFError):
        if console.input(question, markup=False).strip().lower() in ("y", "yes"):
            _consent_file().parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with atomic_write(_consent_file()) as file:
                file.write(wheel.source_digest.encode())


def _is_public(wheel: Wheel) -> bool:
    agreed = _consent_file().read_text() if _consent_file().exists() else ""
    return wheel.source_digest in (RELEASE_DIGEST, agreed)


def _consent_file() -> Path:
    return state_folder() / "published-code"
