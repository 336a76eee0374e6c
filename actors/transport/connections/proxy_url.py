"""Parses and checks the URL of a proxy, as `mesh.proxy`, `HTTPS_PROXY` or `ALL_PROXY` give it.

`proxy.py` makes the connections. No error message here repeats the URL, which may contain a password.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from typing import Self
from urllib.parse import unquote, urlsplit

from actors.transport.connections.address import join_address, parse_host

NO_PROXY = "none"
"""The value of `mesh.proxy` that also turns off the proxies of the environment variables."""
_WORDS_FOR_NONE = (NO_PROXY, "off", "no", "false", "null", "direct", "disabled", "0")
_WORDS_FOR_SOME = ("on", "yes", "true", "auto", "default", "system", "env", "http", "https", "socks", "socks5")
"""Words that people write for a setting. `parse` refuses them, since they would otherwise pass as host names."""
_DEFAULT_PORTS = {"http": 80, "socks5": 1080}


@dataclass(frozen=True)
class ProxyUrl:
    """The address of a proxy server. Its text has no user and no password."""

    scheme: str
    host: str
    port: int
    user: str = field(default="", repr=False)
    password: str = field(default="", repr=False)

    @classmethod
    def parse(cls, url: str) -> Self:
        """Parse a URL, which means an HTTP proxy if it has no scheme. Raises ValueError, without the URL."""
        is_word = url.strip().lower() in (*_WORDS_FOR_NONE, *_WORDS_FOR_SOME)
        with contextlib.suppress(ValueError):
            parts = urlsplit(url.strip() if "://" in url else f"http://{url.strip()}")
            scheme = "socks5" if parts.scheme == "socks5h" else parts.scheme
            is_server = parts.path in ("", "/") and not (parts.query or parts.fragment)
            if scheme in _DEFAULT_PORTS and is_server and not is_word:
                host = parse_host(parts.hostname or "")
                port = parts.port or _DEFAULT_PORTS[scheme]
                # Bytes that are no UTF-8 stay what they are.
                user = unquote(parts.username or "", errors="surrogateescape")
                password = unquote(parts.password or "", errors="surrogateescape")
                return cls(scheme, host, port, user, password)
        raise ValueError("is neither http://HOST:PORT nor socks5://HOST:PORT")

    def __str__(self) -> str:
        return f"{self.scheme}://{join_address(self.host, self.port)}"


def check_setting(setting: str) -> None:
    """Raise ValueError, which does not repeat the value, unless `mesh.proxy` may have it."""
    if "@" in setting:
        raise ValueError("must have no user or password, since reports show it. Put the whole URL into ALL_PROXY")
    if setting and not means_no_proxy(setting):
        ProxyUrl.parse(setting)


def means_no_proxy(value: str) -> bool:
    """Whether a setting or a variable is a word such as `none` or `off`."""
    return value.strip().lower() in _WORDS_FOR_NONE
