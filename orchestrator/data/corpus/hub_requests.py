"""Requests to the Hugging Face Hub that outlast its rate limits.

The Hub allows far fewer calls of its API than downloads, and its file system makes several for each file that a
new process opens. So only the listing uses that file system, and workers download from the addresses that it gives.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Mapping
from typing import TypeVar

PASSING_STATUSES = (408, 429, 500, 502, 503, 504)
RETRIES = 8
LONGEST_WAIT_S = 310.0
"""The Hub counts requests in windows of five minutes."""
Result = TypeVar("Result")
log = logging.getLogger("tessera.data")


def fetch_range(url: str, token: str | bool | None, start: int, end: int) -> bytes:
    """Return the bytes of a file from `start` to `end`. Raises OSError, or an error of the Hub's HTTP client."""
    from huggingface_hub import constants
    from huggingface_hub.utils import build_hf_headers, hf_raise_for_status, http_backoff

    response = http_backoff(
        "GET",
        url,
        headers=build_hf_headers(token=token) | {"Range": f"bytes={start}-{end - 1}", "Accept-Encoding": "identity"},
        timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT,
        max_retries=RETRIES,
        max_wait_time=LONGEST_WAIT_S,
        retry_on_status_codes=PASSING_STATUSES,
    )
    hf_raise_for_status(response)
    content: bytes = response.content
    if response.status_code != 206:  # a mirror may ignore the range
        content = content[start:end]
    if len(content) != end - start:
        raise OSError(f"the Hub has sent {len(content):,} bytes for a range of {end - start:,}")
    return content


def with_retries(call: Callable[[], Result]) -> Result:
    """Repeat calls of the API while the Hub is busy or limits them. Its library gives up at the first such answer."""
    from huggingface_hub.errors import HfHubHTTPError

    for attempt in range(RETRIES):
        try:
            return call()
        except HfHubHTTPError as error:
            if error.response.status_code not in PASSING_STATUSES:
                raise
            wait_s = min(LONGEST_WAIT_S, _asked_wait_s(error.response.headers) or 2.0**attempt)
            log.warning("The Hub has answered %d. Asking again in %.0f s.", error.response.status_code, wait_s)
            time.sleep(wait_s)
    return call()


def _asked_wait_s(headers: Mapping[str, str]) -> float:
    """Return how long an answer asks to wait; 0 if it does not say."""
    found = re.search(r"\br=0;\s*t=(\d+)", headers.get("ratelimit", ""))
    found = found or re.fullmatch(r"(\d+)", headers.get("retry-after", ""))
    return float(found[1]) + 1 if found else 0.0
