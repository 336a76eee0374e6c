"""Retries of failed store operations, with exponential backoff and jitter."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TypeVar

from tenacity import Retrying, retry_if_exception, stop_after_attempt, wait_exponential

Answer = TypeVar("Answer")


@dataclass(frozen=True)
class RetryPolicy:
    """Waits initial_wait_s after the first failure, then twice as long each time, up to max_wait_s."""

    max_attempts: int = 5
    """Number of attempts in total. More: longer outages of the store are survived. Fewer: they are reported sooner."""
    initial_wait_s: float = 0.2
    """Seconds to wait after the first failure."""
    max_wait_s: float = 5.0
    """Maximum wait in seconds, before the jitter."""
    sleep: Callable[[float], None] = time.sleep
    """Replaced by tests."""
    jitter: float = 0.25
    """Each wait is longer or shorter by up to this share, so that all who failed together do not retry together."""
    bucket_attempts: int = 0
    """If positive, the number of attempts in a bucket, whose service may be down or whose key is being replaced."""

    def for_bucket(self) -> RetryPolicy:
        """Return the policy for an object store."""
        return replace(self, max_attempts=max(self.max_attempts, self.bucket_attempts))

    def call(self, operation: Callable[[], Answer], is_passing: Callable[[BaseException], bool]) -> Answer:
        """Return the result of an operation, which is repeated after each error for which `is_passing` holds.

        `is_passing` says whether an error is transient. Raises any other error at once, and a transient one after the
        last attempt.
        """
        backoff = wait_exponential(multiplier=self.initial_wait_s, max=self.max_wait_s)
        retrying = Retrying(
            sleep=self.sleep,
            stop=stop_after_attempt(self.max_attempts),
            wait=lambda state: backoff(state) * random.uniform(1 - self.jitter, 1 + self.jitter),
            retry=retry_if_exception(is_passing),
            reraise=True,
        )
        return retrying(operation)


PATIENT = RetryPolicy(max_attempts=12, bucket_attempts=65)
"""The policy for writing checkpoints. No checkpoint is lost by half a minute without a disk, or by five minutes without
a bucket or a valid key for it. Training goes on meanwhile."""
