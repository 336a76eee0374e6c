"""Retries requests to the Hugging Face Hub after transient errors, such as its rate limit."""

from __future__ import annotations

import logging
from collections.abc import Callable
from time import sleep
from typing import Any

from tenacity import RetryCallState, Retrying, wait_exponential

RATE_LIMITED = 429
PATIENCE_S = {RATE_LIMITED: 330.0} | dict.fromkeys((408, 500, 502, 503, 504), 30.0)
"""HTTP status -> for how long a request is retried. A rate limit may last for five minutes."""
BROKEN_PATIENCE_S = 30.0
REFUSED_PATIENCE_S = 60.0
"""How long to retry after a download server's 403, which those servers sometimes give for a valid request."""
_BACKOFF = wait_exponential(multiplier=0.5, max=30.0)
log = logging.getLogger(__name__)


def response_of(error: BaseException) -> Any:
    """Return the HTTP response that has caused an error of the Hub's client; None if there was no answer."""
    responses = (getattr(cause, "response", None) for cause in (error, error.__cause__))
    return next((response for response in responses if response is not None), None)


def refusing_server(response: Any) -> str:
    """Return the name of the download server that has answered with 403 after the Hub's redirect; else empty."""
    if response is None or response.status_code != 403 or not response.history:
        return ""
    return "" if response.url.netloc == response.history[0].url.netloc else str(response.url.host)


def retried[Result](request: Callable[[], Result], *, reconnects: bool = False) -> Result:
    """Return the result of a request, or raise its last error. With `reconnects`, also retry connection errors."""

    def gives_up(state: RetryCallState) -> bool:
        return state.idle_for + state.upcoming_sleep > _patience_s(_error_of(state), reconnects=reconnects)

    return Retrying(sleep=sleep, stop=gives_up, wait=_wait_s, before_sleep=_warn, reraise=True)(request)


def is_broken_connection(error: BaseException) -> bool:
    """Whether a connection has failed or ended early. The class comes from the HTTP library of the Hub's client."""
    return isinstance(error, EOFError) or any(base.__name__ == "TransportError" for base in type(error).__mro__)


def _error_of(state: RetryCallState) -> BaseException:
    error = state.outcome.exception() if state.outcome else None
    assert error is not None
    return error


def _patience_s(error: BaseException, *, reconnects: bool) -> float:
    """Return how long to wait in all after this error; 0 if repeating the request will not help."""
    response = response_of(error)
    if response is None:
        return BROKEN_PATIENCE_S if reconnects and is_broken_connection(error) else 0.0
    if refusing_server(response):
        return REFUSED_PATIENCE_S
    return PATIENCE_S.get(response.status_code, 0.0)


def _wait_s(state: RetryCallState) -> float:
    response = response_of(_error_of(state))
    return max(_BACKOFF(state), 0.0 if response is None else _asked_wait_s(response))


def _asked_wait_s(response: Any) -> float:
    """Return how long an answer asks to wait; 0 if it does not say."""
    from huggingface_hub.utils import parse_ratelimit_headers

    if (seconds := response.headers.get("Retry-After", "")).isdecimal():
        return float(seconds)
    limit = parse_ratelimit_headers(response.headers)
    return limit.reset_in_seconds if limit and response.status_code == RATE_LIMITED else 0.0


def _warn(state: RetryCallState) -> None:
    error = _error_of(state)
    response = response_of(error)
    reason = type(error).__name__ if response is None else f"status {response.status_code}"
    log.warning("The Hub has not given a file (%s). It is asked again in %g s.", reason, state.upcoming_sleep)
