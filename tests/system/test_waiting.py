"""The system tests do not wait for what can no longer happen. Other programs stand for Ray and for a run."""

from __future__ import annotations

import subprocess

import psutil
import pytest

from tests.system.conftest import HANGS_S, wait_for
from tests.system.ray_watch import failing_without

pytestmark = pytest.mark.connected


def test_the_death_of_ray_ends_the_wait_for_a_command() -> None:
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as ray,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as command,
        pytest.raises(pytest.fail.Exception, match="Ray has died"),
        failing_without([psutil.Process(ray.pid)]),
    ):
        ray.kill()
        command.wait(HANGS_S)


def test_the_end_of_a_command_ends_the_wait_for_its_steps_and_shows_its_output() -> None:
    with (
        subprocess.Popen(["sh", "-c", "echo no room; exit 3"], stdout=subprocess.PIPE, text=True) as command,
        pytest.raises(pytest.fail.Exception, match="code 3 before the first step:\nno room"),
    ):
        wait_for(lambda: False, "the first step", of=command)
