"""How a command takes a scheduler's signals, and that it starts no Ray by accident."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading

import pytest

from actors.shards.actor_signals import unblock_signals
from orchestrator.run.ending import interrupts
from orchestrator.run.ending.errors import TerminatedError
from orchestrator.run.ending.interrupts import children_shielded, sigterm_postponed, sigterm_raises
from orchestrator.run.ending.own_process import NO_AUTO_CONNECT, WARNED


@pytest.mark.parametrize("warning", [signal.SIGUSR1, signal.SIGUSR2])
def test_a_warning_is_sigterm_and_a_repeat_does_not_interrupt_the_stop(warning):
    before = signal.getsignal(warning)
    with pytest.MonkeyPatch.context() as patch, sigterm_raises():
        patch.setattr(interrupts, "REPEAT_S", 1e6)
        with pytest.raises(TerminatedError):
            signal.raise_signal(warning)
        signal.raise_signal(signal.SIGTERM)
    assert WARNED.is_set() and signal.getsignal(warning) is before
    WARNED.clear()


def test_sigterm_waits_until_all_outputs_have_a_step():
    written = []
    with sigterm_raises(), pytest.raises(TerminatedError), sigterm_postponed():
        signal.raise_signal(signal.SIGTERM)
        written.append("step")
    assert written == ["step"]


def test_sigterm_does_not_wait_for_a_callback_that_hangs(monkeypatch):
    monkeypatch.setattr(interrupts, "POSTPONED_S", 0.01)
    with sigterm_raises(), pytest.raises(TerminatedError), sigterm_postponed():
        signal.raise_signal(signal.SIGTERM)
        threading.Event().wait()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shields them")
def test_a_shielded_process_outlives_the_signals_of_a_scheduler():
    with children_shielded():
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    child.terminate()
    child.send_signal(signal.SIGUSR1)
    child.send_signal(signal.SIGUSR2)
    assert child.communicate(b"alive")[0] == b"alive"
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, ()) & {signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2}


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shields them")
def test_an_actor_outlives_these_signals_without_passing_a_block_on():
    numbers = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
    with sigterm_raises(), children_shielded():
        unblock_signals()
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, ()) & set(numbers)
        for number in numbers:
            signal.raise_signal(number)


ASKS_RAY = "from ray._private import auto_init_hook; print(auto_init_hook.enable_auto_connect)"
COMMAND = "import sys; from orchestrator.__main__ import main; sys.argv[1:] = ['config', 'run_id']; main()"
PROGRAM = "import tessera, tessera.runs, orchestrator.run.starting"


@pytest.mark.slow
@pytest.mark.parametrize(("first", "connects"), [(COMMAND, False), (PROGRAM, True)], ids=["command", "program"])
def test_ray_cannot_start_by_itself_in_a_command_but_still_can_in_a_users_program(first, connects):
    environment = {name: value for name, value in os.environ.items() if name not in NO_AUTO_CONNECT}
    output = subprocess.check_output([sys.executable, "-c", f"{first}; {ASKS_RAY}"], env=environment, text=True)
    assert output.split()[-1] == str(connects)


def test_no_test_can_start_ray_by_accident():
    import ray

    assert not ray.is_initialized()
    with pytest.raises(ray.exceptions.RaySystemError):
        ray.util.placement_group_table()
