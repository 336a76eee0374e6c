"""What a user reads of an error that has passed through other processes."""

from __future__ import annotations

import pytest
from ray.exceptions import ActorDiedError, RayTaskError

from actors.interface.errors import CannotStartError, reason

TRACEBACK = 'Traceback (most recent call last):\n  File "x.py", line 1, in listen\n'


def passed_on(error: Exception, *, times: int = 1) -> BaseException:
    """Return the error as a driver gets it from an actor."""
    for _ in range(times):
        error = RayTaskError("listen", TRACEBACK, error, "ray::MeshActor.listen", 7, "10.0.0.1").as_instanceof_cause()
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (KeyError("stage"), "KeyError: 'stage'"),
        (TimeoutError(), "TimeoutError"),
        (CannotStartError("port 7000 is taken"), "port 7000 is taken"),
        (passed_on(CannotStartError("port 7000 is taken")), "port 7000 is taken"),
        (passed_on(OSError(28, "No space left"), times=3), "OSError: [Errno 28] No space left"),
        (ExceptionGroup("2 tasks", [ValueError("a\nb"), OSError()]), "ValueError: a"),
        (ActorDiedError(RayTaskError("f", TRACEBACK + "ValueError: bad", ValueError("bad"), "ray::A", 7, "::1")),
         "ActorDiedError: ValueError: bad"),
    ],
)  # fmt: skip
def test_the_reason_of_an_error_is_its_innermost_cause(error: BaseException, expected: str) -> None:
    assert reason(error) == expected


def test_an_error_of_nccl_keeps_its_cause():
    error = RuntimeError(
        "NCCL error in: NCCLUtils.cpp:77, unhandled cuda error, NCCL version 2.27.5\n"
        "ncclUnhandledCudaError: Call to CUDA function failed.\n"
        "Last error:\n"
        "Cuda failure 217 'peer access is not supported between these two devices'\n"
        "Exception raised from create at NCCLUtils.cpp:77 (most recent call first):"
    )
    for one in (error, passed_on(error)):
        assert reason(one).startswith("RuntimeError: NCCL error in")
        assert reason(one).endswith("Cuda failure 217 'peer access is not supported between these two devices'")
