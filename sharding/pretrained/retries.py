"""Repeats requests that the Hub has not answered for a passing reason, such as its rate limit."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from time import monotonic, sleep
from typing import Any, TypeVar

Result = TypeVar("Result")
RATE_LIMITED = 429
PATIENCE_S = {RATE_LIMITED: 330.0} | dict.fromkeys((408, 500, 502, 503, 504), 30.0)
"""For this long a request is repeated after each status. A rate limit may last for five minutes."""
BROKEN_PATIENCE_S = 30.0
REFUSED_PATIENCE_S = 60.0
"""The Hub's download servers sometimes answer a valid request with the status 403."""
FIRST_DELAY_S = 0.5
MAX_DELAY_S = 30.0
log = logging.getLogger(__name__)


def response_of(error: BaseException) -> Any:
    """Return the HTTP response that has caused an error of the Hub's client; None if there was no answer."""
    responses = (getattr(one, "response", None) for one in (error, error.__cause__))
    return next((one for one in responses if one is not None), None)


def refusing_server(response: Any) -> str:
    """Return the name of the download server that has answered with 403 after the Hub's redirect; else empty."""
    if response is None or response.status_code != 403 or not response.history:
        return ""
    return "" if response.url.netloc == response.history[0].url.netloc else str(response.url.host)


def retried(request: Callable[[], Result], *, reconnects: bool = False) -> Result:
    """Return the result of a request, or raise its last error. With `reconnects`, also retry connection errors."""
    failed_at = None
    delay = FIRST_DELAY_S
    while True:
        try:
            return request()
        except Exception as error:  # the client passes on the errors of several libraries, without a common one
            response = response_of(error)
            failed_at = monotonic() if failed_at is None else failed_at
            if response is None:
                patience = BROKEN_PATIENCE_S * (reconnects and is_broken_connection(error))
                wait = delay
            else:
                patience = PATIENCE_S.get(response.status_code, 0.0)
                wait = max(delay, _asked_wait(response))
            if refusing_server(response):
                patience = REFUSED_PATIENCE_S
            if monotonic() + wait > failed_at + patience:
                raise
            reason = type(error).__name__ if response is None else f"status {response.status_code}"
            log.warning("The Hub has not given a file (%s). It is asked again in %g s.", reason, wait)
        sleep(wait)
        delay = min(2 * delay, MAX_DELAY_S)


def is_broken_connection(error: Exception) -> bool:
    """Whether a connection has failed or ended early. The class comes from the HTTP library of the Hub's client."""
    return isinstance(error, EOFError) or any(one.__name__ == "TransportError" for one in type(error).__mro__)


def _asked_wait(response: Any) -> float:
    asked = re.fullmatch(r"(\d{1,9})", response.headers.get("Retry-After", ""))
    if asked is None and response.status_code == RATE_LIMITED:
        asked = re.search(r"\bt=(\d{1,9})", response.headers.get("RateLimit", ""))
    return float(asked[1]) if asked else 0.0
