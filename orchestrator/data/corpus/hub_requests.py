"""Requests to the Hugging Face Hub that outlast its rate limits.

The Hub allows far fewer calls of its API than downloads, and its file system makes several for each file that a
new process opens. So only the listing uses that file system, and workers download from the addresses that it gives.
"""

from __future__ import annotations

PASSING_STATUSES = (408, 429, 500, 502, 503, 504)
RETRIES = 8
LONGEST_WAIT_S = 310.0
"""The Hub counts requests in windows of five minutes."""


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
