"""Checks the environment variables that the Hub's HTTP client reads: proxies, certificates and timeouts.

`hub.py` uses the checks to say why a download cannot work. No message contains a proxy's password.
"""

from __future__ import annotations

import importlib.util
import os
from urllib.parse import urlsplit

_PROXY_VARIABLES = ("https_proxy", "http_proxy", "all_proxy")
_SOCKS = ("socks5", "socks5h")
_LONGEST_TIMEOUT_S = 24 * 3600


def limit_timeouts() -> None:
    """Cap the Hub's timeouts. Call this before a request: people set years, and the client fails above 24 days."""
    from huggingface_hub import constants

    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, _LONGEST_TIMEOUT_S)
    constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, _LONGEST_TIMEOUT_S)


def client_fault() -> str:
    """Return a clause that says why the client cannot be built, and what helps. It is empty if the client can be.

    The client reads all proxy variables when it is built, also those that no request would use, and also offline.
    """
    from huggingface_hub import get_session

    try:
        get_session()
    except Exception as error:  # the client passes on the errors of several libraries, without a common one
        if fault := proxy_fault():
            return fault
        for name, exists in (("SSL_CERT_FILE", os.path.isfile), ("SSL_CERT_DIR", os.path.isdir)):
            if os.environ.get(name) and not exists(os.environ[name]):
                return f"{name} names {os.environ[name]}, which does not exist: correct or unset it"
        # The error's own text may repeat a password.
        names = [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith("SSL_CERT_")]
        return f"its client cannot start ({type(error).__name__}): check {' and '.join(names) or 'the installation'}"
    return ""


def proxy_fault() -> str:
    """Return a clause about the first proxy variable that the client cannot use; empty if there is none."""
    for name in proxy_variables():
        scheme = _scheme_of(os.environ[name])
        if scheme not in ("http", "https", *_SOCKS):
            return (
                f"{name} is neither http://HOST:PORT nor socks5://HOST:PORT: correct or unset it, and in a password "
                "write characters such as / and # as %2F and %23"
            )
        if scheme in _SOCKS and importlib.util.find_spec("socksio") is None:
            return f"the SOCKS proxy in {name} needs a package: run `pip install socksio`"
    return ""


def proxy_variables() -> list[str]:
    """Return the names of the proxy variables that count. One in lower case hides that in upper case."""
    names = (name if name in os.environ else name.upper() for name in _PROXY_VARIABLES)
    return [name for name in names if os.environ.get(name)]


def _scheme_of(url: str) -> str:
    """Return the scheme of a proxy's URL, or an empty text if the URL is not that of a server."""
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        has_server = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return ""
    is_cut_in_password = "@" in parts.path + parts.query + parts.fragment
    return parts.scheme if has_server and not is_cut_in_password else ""
