"""The processor time of a process includes that of all processes that it starts."""

import subprocess
import sys

import pytest

from benchmarks.testbed.family_clock import FamilyClock


def test_the_work_of_an_orphan_is_counted():
    try:
        clock = FamilyClock()
    except OSError as error:
        pytest.skip(str(error))
    orphan = "import os, time\nif not os.fork():\n while time.process_time() < 0.4: pass\n print(time.process_time())"
    own_count = float(subprocess.check_output([sys.executable, "-S", "-c", orphan]))
    assert clock.seconds() > own_count / 2
    clock.close()
