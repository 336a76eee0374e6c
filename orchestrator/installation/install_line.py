"""The shell command that installs Tessera with uv, on a machine that has nothing."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from urllib.parse import urlsplit

PYTHONS = ">=3.11,<3.14"
"""uv takes one that the machine has, or downloads one. These have wheels of all packages, including that for UPnP."""
GET_UV = (
    'export PATH="$HOME/.local/bin:$PATH"; command -v uv >/dev/null || curl -LsSf https://astral.sh/uv/install.sh | sh'
)


def install_command(source: str) -> str:
    """Return a command for sh, bash and zsh, after which `tessera` can be called.

    Args:
        source: the URL or path of a wheel, or of a git repository, which may end with `@` and a tag or commit.

    Raises ValueError.
    """
    requirement = shlex.quote(f"tessera-train @ {_url(source)}")
    install = f"uv tool install --python '{PYTHONS}' {requirement}"
    # The second attempt is for an older uv, and for a network that reaches only a mirror of PyPI.
    return f"{GET_UV}; {install} --torch-backend auto || {install}"


def _url(source: str) -> str:
    url = re.sub(r"^([\w.-]+@[\w.-]+):/?", r"ssh://\1/", source)  # git's short form
    if "://" not in url:
        path = Path(url).expanduser().absolute()
        if not (path.is_file() if path.suffix == ".whl" else (path / ".git").exists() or (path / "HEAD").exists()):
            raise ValueError(f"{source[:100]!r} is neither a URL, nor a wheel or a git repository of this machine")
        url = path.as_uri()
    if not (re.fullmatch(r"(git\+)?(https?|ssh|file)://\S+", url) and url.isprintable()):
        raise ValueError("the URL has to begin with https://, http://, ssh:// or file://, and cannot have spaces")
    return url if url.startswith("git+") or urlsplit(url).path.endswith(".whl") else f"git+{url}"
