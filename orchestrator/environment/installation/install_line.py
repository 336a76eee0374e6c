"""Builds the shell command that installs Tessera on a machine that has nothing.

An open run's public page shows it to those who want to join. The command installs uv if that is missing, chooses the
CUDA build of torch that fits the machine's GPUs, and installs Tessera with `uv tool install`.
"""

from __future__ import annotations

import re
import shlex
from base64 import b64encode
from pathlib import Path
from urllib.parse import unquote, urlsplit

PYTHON = "3.14"
"""The Python version to install with. uv downloads it if needed. Ray has no wheel for a later one."""
GET_UV = (
    'export PATH="$HOME/.local/bin:$PATH"; command -v uv >/dev/null || curl -LsSf https://astral.sh/uv/install.sh | sh'
)
CHOOSE_BUILD = (
    'torch_build=$(PATH="$PATH:/usr/lib/wsl/lib" nvidia-smi --query-gpu=driver_version,compute_cap '
    "--format=csv,noheader 2>/dev/null | awk -F, '"
    "$2+0>0{d=$1+0;c=$2+0;if(o==0||c<o)o=c;if(c>n)n=c}"
    'END{if(d>=580&&o>=7.5)print "cu130";else if(d>=525&&o>=5&&n<10)print "cu126";'
    """else if(d>=570&&o>=7.5)print "cu128"}' 2>/dev/null)"""
)
"""Sets `torch_build` by the rule of `sharding.measurement.nvidia.fitting_build`. In the awk program, `d` is the
driver's version, and `o` and `n` are the compute capabilities of the oldest and the newest GPU. uv's `auto` considers
only the driver, and so gives a GTX 10 a torch without kernels for it."""


def install_command(source: str) -> str:
    """Return a command for sh, bash and zsh, after which `tessera` can be called.

    Args:
        source: the URL or path of a wheel, or of a git repository, which may end with `@` and a tag or commit.

    Raises ValueError.
    """
    url, login = _without_password(_url(source))
    requirement = shlex.quote(f"tessera-train @ {url}")
    install = f"uv tool install --python {PYTHON} {requirement}"
    backend = '--torch-backend "${UV_TORCH_BACKEND:-${torch_build:-auto}}"'
    # The second attempt is for an older uv, and for a network that reaches only a mirror of PyPI.
    attempts = f"{install} {backend} || {install}"
    if login:  # a subshell, so that the user's shell does not keep the password
        attempts = f"({login}; {attempts})"
    return f"{GET_UV}; {CHOOSE_BUILD}; {attempts}"


def _without_password(url: str) -> tuple[str, str]:
    """Return a URL without its password or token, and the shell commands that pass that on to uv and git.

    Every account of a machine can read the arguments of uv and git, but not their environment. `export` and `printf`
    are built into the shell, so their arguments belong to no process.
    """
    parts = urlsplit(url)
    scheme = parts.scheme.removeprefix("git+")
    if scheme not in ("http", "https") or not (parts.username or parts.password):
        return url, ""
    user = unquote(parts.username or "")
    password = unquote(parts.password or "")
    secret, _, host = parts.netloc.rpartition("@")
    plain = url.replace(f"{secret}@", "", 1)
    if url.startswith("git+"):
        key = shlex.quote(f"http.{scheme}://{host}/.extraHeader")
        header = f"Authorization: Basic {b64encode(f'{user}:{password}'.encode()).decode()}"
        return plain, f"export GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0={key} GIT_CONFIG_VALUE_0='{header}'"
    if not f"{user}{password}".isprintable():
        raise ValueError("the password in the URL cannot have control characters")
    entry = shlex.quote(f"machine {parts.hostname} login {_netrc_word(user)} password {_netrc_word(password)}")
    # For a wheel, add the login to a temporary copy of .netrc, which keeps the user's own, as for a mirror of PyPI.
    write = f"""{{ cat "${{NETRC:-$HOME/.netrc}}" 2>/dev/null; printf '\\n%s\\n' {entry}; }} >"$logins\""""
    return plain, f"""logins=$(mktemp) || exit; trap 'rm -f "$logins"' EXIT; {write}; export NETRC="$logins\""""


def _netrc_word(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def _url(source: str) -> str:
    """Return a wheel or a git repository, given as a path or a URL, as a URL for uv. Raises ValueError."""
    url = re.sub(r"^([\w.-]+@[\w.-]+):/?", r"ssh://\1/", source)  # git's short form
    if "://" not in url:
        path = Path(url).expanduser().absolute()
        if not (path.is_file() if path.suffix == ".whl" else (path / ".git").exists() or (path / "HEAD").exists()):
            raise ValueError(f"{source[:100]!r} is neither a URL, nor a wheel or a git repository of this machine")
        url = path.as_uri()
    if not (re.fullmatch(r"(git\+)?(https?|ssh|file)://\S+", url) and url.isprintable()):
        raise ValueError("the URL has to begin with https://, http://, ssh:// or file://, and cannot have spaces")
    return url if url.startswith("git+") or urlsplit(url).path.endswith(".whl") else f"git+{url}"
