"""Paths as people write them, with variables or for Windows. Taken literally, they would name new folders.

`meant_path` is applied to the paths in settings. It expands variables and `file:` URLs. For a likely mistake, such as a
mistyped URL or a Windows path, it raises an error that says what to write instead.
"""

from __future__ import annotations

import os
import re
from urllib.parse import unquote

_VARIABLE = re.compile(r"\$(?:env:)?([A-Za-z_]\w*)|\$\{([A-Za-z_]\w*)\}|\$\(([A-Za-z_]\w*)\)")
"""`$HOME`, `$env:HOME`, `${HOME}` or `$(HOME)`."""
_WINDOWS_VARIABLE = re.compile(r"%([A-Za-z_]\w+)%")
_DRIVE = re.compile(r"(?:file:/*)?([A-Za-z]):(?:[\\/]|$)(.*)", re.DOTALL)
"""A Windows path with a drive, such as `C:/data` or `file:///C:/data`, also with backslashes."""
_QUOTES = "\"'`\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb\u2039\u203a\u300c\u300d"
_NEARLY_URL = re.compile(
    r"\s*(s3a?|gs|gcs|az|abfss?|r2|https?|s?ftp|ssh|hdfs|(?:hf|memory)(?=[:;]?[/\\]))"
    r"(?:\s*[:;\uff1a](?!:)\s*[/\\]{0,2}|::/+|/:/*|//:?)(.*)",
    re.IGNORECASE | re.DOTALL,
)
"""A URL with a usual scheme, also if its `://` is mistyped: `s3:/bucket`, `S3;//bucket`, `https//host`."""
_FILE_URL = re.compile(r"file://(?P<host>[^/]*)(?P<path>.*)", re.IGNORECASE | re.DOTALL)


class UnusableFolderError(ValueError):
    """A name or folder that cannot be used. The message says what to change."""


def meant_path(text: str, what: str) -> str:
    """Return a path or URL with its variables replaced, and the path of a `file:` URL.

    A path that exists exactly as written stays unchanged.

    Args:
        text: the path.
        what: the setting, for the message.

    Raises UnusableFolderError for a variable that is not set, a path of Windows, a mistyped URL and quotation marks.
    """
    _check_slips(text, what)
    return without_file_url(_with_variables(text, what), what)


def without_file_url(text: str, what: str) -> str:
    """Return the path of a `file:` URL, and any other text as it is. Raises UnusableFolderError for another host."""
    url = _FILE_URL.fullmatch(text)
    if url is None:
        return text
    host = url["host"]
    is_relative = not url["path"] or host.startswith("~") or os.path.lexists(unquote(host))
    if not (_is_this_host(host) or is_relative):
        raise UnusableFolderError(
            f"{what}={_shown(text)} names the machine {_shown(host)}. Write file:/// and a path of this machine."
        )
    path = file_url_path(text)
    return path if path.startswith(("/", "~", ".")) else f"./{path}"  # `stdlib` or `owner/model` would be a name


def file_url_path(text: str) -> str:
    """Return the path of a `file:` URL, and any other text as it is. `file://x` is the relative path x.

    Escapes such as `%20` are decoded, unless they are in the name of a file or folder that exists.
    """
    url = _FILE_URL.fullmatch(text)
    if url is None:
        return text
    written = url["path"] if url["path"] and _is_this_host(url["host"]) else url["host"] + url["path"]
    decoded = unquote(written, errors="surrogateescape")
    return written if _existing_depth(written) > _existing_depth(decoded) else decoded


def _is_this_host(host: str) -> bool:
    return host.lower() in ("", "localhost", "127.0.0.1", os.uname().nodename.lower())


def _existing_depth(path: str) -> int:
    """Return how many of a path's first parts exist."""
    parts = os.path.expanduser(path).split("/")
    return sum(os.path.lexists("/".join(parts[: count + 1])) for count in range(len(parts)))


def _with_variables(text: str, what: str) -> str:
    """Return a path with its variables expanded. Raises UnusableFolderError for unset ones and for Windows paths."""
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

    # In a URL, %C3%A9 is a letter.
    return _VARIABLE.sub(value, text if "://" in text else _WINDOWS_VARIABLE.sub(value, text))


def _check_slips(text: str, what: str) -> None:
    """Raise UnusableFolderError for quotation marks around a path, or a mistyped URL, unless the path exists."""
    if os.path.lexists(os.path.expanduser(text)):
        return
    bare = text.strip().strip(_QUOTES)
    if bare != text.strip():
        is_folder_name = text[0] in _QUOTES and os.path.lexists(text.partition("/")[0])
        if not is_folder_name:  # the name of an existing folder may begin with a quotation mark
            raise UnusableFolderError(f"{what}={_shown(text)} has quotation marks in its value. Write {_shown(bare)}.")
    # `file:/data`, `file//data` or `file;//data`, but neither a correct `file:///data` nor a Windows drive.
    if file := re.fullmatch(r"file(?::/|//+|;/+)(?![/]|[A-Za-z]:)(.*)", text):
        raise UnusableFolderError(f"{what}={_shown(text)} looks like a mistyped URL. Write /{_shown(file[1])}.")
    if (url := _NEARLY_URL.fullmatch(text)) and text != (meant := f"{url[1].lower()}://{url[2]}"):
        raise UnusableFolderError(f"{what}={_shown(text)} looks like a mistyped URL. Write {_shown(meant)}.")


def _exists(text: str) -> bool:
    """Whether a path is meant literally: it has none of `$`, `%`, `:` and backslash, or exists up to the last of them.

    For `data/$old/x`, that tests whether there is a folder `data/$old`.
    """
    ends = [match.end() for match in re.finditer(r"[^/]*[$%\\:][^/]*", text)]
    return not ends or os.path.lexists(os.path.expanduser(text[: ends[-1]]))


def _shown(text: str) -> str:
    return text[:200] if text.isprintable() else repr(text[:200])
