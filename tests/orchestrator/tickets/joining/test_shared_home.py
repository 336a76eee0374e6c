"""Nodes and jobs that share a home folder each get a seat, and a renamed machine keeps its own."""

import contextlib
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from actors.limits.allowance import LEAVE, PAUSE
from actors.participant.storage.state_dir import joined_folder, joined_folders
from checkpoint.storage import file_lock
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.open_run.contributor import cards
from orchestrator.open_run.contributor.account import own_account
from orchestrator.run.local import active_runs, run_claim, shared_home
from orchestrator.run.local.active_runs import ActiveRun, find_run
from orchestrator.run.local.join_lock import PLACE, only_join, running_join
from orchestrator.run.operate.stop import leave_run
from orchestrator.tickets.joining.background import pause
from tests.orchestrator.open_run.admission.test_service import own_state  # noqa: F401
from tests.orchestrator.open_run.contributor.test_role import FINISHED, identity_in
from tests.orchestrator.tickets.joining.test_real_size import Pc, door_of, own_machine  # noqa: F401


@contextlib.contextmanager
def on(host, **variables):
    with mock.patch.object(socket, "gethostname", return_value=host), mock.patch.dict(os.environ, variables):
        os.environ.pop(cards.SEAT, None)
        yield


@pytest.fixture
def local_locks(monkeypatch, tmp_path):
    """A network file system on which no machine sees another's locks."""
    monkeypatch.setattr("orchestrator.run.local.machine._mounts", lambda: {tmp_path.resolve(): "gpfs"})
    monkeypatch.setattr(file_lock.fcntl, "flock", lambda handle, kind: None)


def join_together(places, machines):
    """Let each place join while those before it work."""
    if places:
        host, job = places[0]

        def meanwhile(started):
            join_together(places[1:], machines)
            return FINISHED

        machines.append(machine := Pc(30, 24, end=meanwhile))
        with on(host, SLURM_JOB_ID=job, CUDA_VISIBLE_DEVICES="0"):
            assert machine.join() == 0


def seats():
    return [folder.name for folder in joined_folders("lab")]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["nodes", "jobs of one node", "nodes with local locks"])
def test_each_node_or_job_with_a_card_0_gets_a_seat_and_a_requeue_takes_the_same_folders(case, request):
    if "local locks" in case:
        request.getfixturevalue("local_locks")
    places = [("a", job) for job in "123"] if "jobs" in case else [(host, "7") for host in "abc"]
    machines = []
    with door_of("open_3b.yaml"):
        join_together(places, machines)
        assert len({identity_in(machine.configs[0]).peer_id for machine in machines}) == 3
        assert len({machine.configs[0].telemetry.output for machine in machines}) == 3
        join_together([("d", "7"), ("e", "7")], [])
    assert seats() == ["Ada", "Ada-seat2", "Ada-seat3"]


def test_a_second_command_of_a_further_node_still_needs_a_card_of_its_own():
    with on("a"), only_join(joined_folder("lab", "Ada")), on("b"), only_join(joined_folder("lab", "Ada-seat2")):
        for folder in joined_folders("lab"):
            cards.note_card(folder)
        with pytest.raises(ConfigError, match="tessera leave lab Ada-seat2"):
            cards.own_seat("lab", is_restarted=False)


def test_a_renamed_laptop_finds_its_folder_also_after_a_crash():
    with door_of("open_3b.yaml"):
        with on("home"):
            Pc(30, 24).join()
        (joined_folder("lab", "Ada") / PLACE).write_text('{"host": "home"}')
        with on("office"):
            Pc(30, 24).join()
    assert seats() == ["Ada"]


def test_a_ticket_is_refused_while_another_node_has_it_even_if_its_lock_is_not_seen(local_locks):
    folder = joined_folder("lab", "otter")
    with on("a", SLURM_JOB_ID="7"), only_join(folder), on("b"):
        with pytest.raises(ConfigError, match=r"job 7 on a is otter.*ticket of its own"), only_join(folder):
            pass
        with on("b", SLURM_RESTART_COUNT="1"):
            assert running_join(folder) is None
        os.utime(folder / PLACE, (0, 0))  # the node has died
        with only_join(folder):
            assert shared_home.Place.read(folder / PLACE).host == "b"


def test_a_lease_is_renewed_while_its_command_runs(local_locks, monkeypatch, tmp_path):
    renewed = threading.Event()
    monkeypatch.setattr(shared_home, "RENEWAL_S", 0.001)
    monkeypatch.setattr(shared_home.os, "utime", lambda path: renewed.set())
    with shared_home.leased(tmp_path / PLACE):
        assert renewed.wait(30)
    assert not (tmp_path / PLACE).exists()


def test_pause_and_leave_mean_the_seat_of_this_node(monkeypatch):
    first = joined_folder("lab", "Ada")
    second = joined_folder("lab", "Ada-seat2")
    with on("a"), only_join(first), on("b"), only_join(second):
        pause("lab", PlainConsole(quiet=True), resume=False)
        leave_run("lab", ["Ada"], "", PlainConsole(quiet=True))
        assert [(folder / name).exists() for folder in (first, second) for name in (PAUSE, LEAVE)] == [0, 0, 1, 1]
        with on("login"):
            pause("lab", PlainConsole(quiet=True), resume=False)
        assert (first / PAUSE).exists()


def test_nodes_that_start_together_make_one_account():
    with ThreadPoolExecutor(4) as nodes:
        accounts = list(nodes.map(lambda _: own_account(), range(4)))
    assert len({(account.id, account.name) for account in accounts}) == 1


def test_another_node_neither_deletes_nor_uses_the_note_of_a_local_cluster(monkeypatch):
    with mock.patch.dict(os.environ), socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        with on("a"):
            note = ActiveRun("otter", address, "", 1).write()
        with on("renamed"):
            assert find_run("", "") == (address, "otter")
        monkeypatch.setattr(active_runs, "boot_id", lambda: "of another machine")
        with on("login"), pytest.raises(ConfigError, match="otter was started on a"):
            find_run("", "")
    assert note.exists()


def test_nodes_may_write_reports_to_the_same_path_of_their_own_disks(local_locks, tmp_path):
    def names(folder):
        for host in "ab":
            with on(host):
                yield run_claim._full_name(folder)

    assert len(set(names(tmp_path.parent / "scratch"))) == 2
    assert len(set(names(tmp_path / "outputs"))) == 1
