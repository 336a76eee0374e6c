"""The names of people who get tickets, and of their machines."""

from __future__ import annotations

import itertools
import re
import unicodedata
from collections.abc import Iterable

from checkpoint.format.names import NAME_CHARACTERS, ascii_name
from orchestrator.config.run_config import ConfigError
from orchestrator.tickets.site_groups import site_group

SITE_NAME = 32
"""The characters that the name of a site has at most."""
_NAME = re.compile(rf"[^\W\d_][{NAME_CHARACTERS}-]{{0,23}}")
MAX_NAME_BYTES = 56


def checked_person(name: str) -> str:
    """Return a person's name if it can name a participant, its files and its key. Raises ConfigError."""
    name = unicodedata.normalize("NFC", name)  # some keyboards send a letter and its accent apart
    if not _NAME.fullmatch(name) or "_" in name or len(name.encode()) > MAX_NAME_BYTES:
        raise ConfigError(
            f"--name {name[:40]!r} cannot be used: write one word of up to 24 letters, digits or hyphens that begins "
            "with a letter."
        )
    if name.lower() in ("owner", "paused", "leave", "left-for-limit"):  # files beside the participant's folder
        raise ConfigError(f"--name {name} is a word that Tessera uses itself. Choose another name.")
    return name


def free_name(person: str, taken: Iterable[str]) -> str:
    """Return the name for a person's next machine: Ada, and then Ada-2."""
    used = {name.lower() for name in taken}
    names = itertools.chain([person], (f"{person}-{number}" for number in itertools.count(2)))
    return next(name for name in names if name.lower() not in used)


def person_group(name: str) -> str:
    """Return the group in which all machines of a person have one share of the model."""
    return site_group(ascii_name(name.lower(), SITE_NAME))
