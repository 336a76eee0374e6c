"""Paths as people write them, with variables or for Windows. Taken literally, they would name new folders."""

from __future__ import annotations

import os
import re

_VARIABLE = re.compile(r"\$(?:env:)?([A-Za-z_]\w*)|\$\{([A-Za-z_]\w*)\}|\$\(([A-Za-z_]\w*)\)")
_WINDOWS_VARIABLE = re.compile(r"%([A-Za-z_]\w+)%")
_DRIVE = re.compile(r"(?:file:/*)?([A-Za-z]):(?:[\\/]|$)(.*)", re.DOTALL)


class UnusableFolderError(ValueError):
    """A name or folder that cannot be used. The message says what to change."""


def meant_path(text: str, what: str) -> str:
    """Return a path or URL with its variables replaced. One that exists as it is written stays.

    Args:
        text: the path.
        what: the setting, for the message.

    Raises UnusableFolderError for a variable that is not set, and for a path of Windows.
    """
    if text.startswith(("http://", "https://")) or _exists(text):
        return text
    is_local = "://" not in text or text.startswith("file:")
    if is_local and (drive := _DRIVE.fullmatch(text)):
        mounted = f"/mnt/{drive[1].lower()}/{drive[2]}".replace("\\", "/")
        raise UnusableFolderError(f"{what}={_shown(text)} is a path of Windows. In WSL, write {_shown(mounted)}.")
    if is_local and "\\" in text:
        raise UnusableFolderError(f"{what}={_shown(text)} is a path of Windows. Write / between folders.")

    def value(variable: re.Match[str]) -> str:
        name = next(filter(None, variable.groups()))
        if not os.environ.get(name):
            raise UnusableFolderError(f"{what} has {variable[0]}, but no variable {name} is set. Write the path out.")
        return os.environ[name]

    return _VARIABLE.sub(value, _WINDOWS_VARIABLE.sub(value, text) if is_local else text)


def _exists(text: str) -> bool:
    """Whether the part of a path that looks like a variable or like Windows is a name on this machine."""
    odd = [found.end() for found in re.finditer(r"[^/]*[$%\\:][^/]*", text)]
    return not odd or os.path.lexists(os.path.expanduser(text[: odd[-1]]))


def _shown(text: str) -> str:
    return text[:200] if text.isprintable() else repr(text[:200])
