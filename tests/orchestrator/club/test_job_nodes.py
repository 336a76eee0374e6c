"""The nodes of a lab's job: how many it asks for, their check, the stage that each gets, and the loss of one."""

from __future__ import annotations

import os
import socket
from types import SimpleNamespace

import pytest

from actors.shards.memory_fit import FreeMemory
from orchestrator.club import driver_features, runner
from orchestrator.club.folder.further_boxes import AWAITS_CUTS
from orchestrator.club.folder.lab_seats import with_seat_devices
from orchestrator.club.formats.labs import SeatPlan
from orchestrator.club.guest import GuestCommand
from orchestrator.club.switching import job_nodes
from orchestrator.club.switching.job_nodes import Node, checked_nodes, placement
from orchestrator.club.system import System
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.doctor.device_proof import DeviceError
from orchestrator.slurm import retries
from sharding.devices import NO_DIRECT_TRANSFERS
from sharding.local_config import LocalConfig
from sharding.plan.splits import Degrees
from tests.orchestrator.club.labs import CPU, FOUNDING, write_plans
from tests.orchestrator.club.test_cuts import CUTS, FOUR

GIB = 2**30
LOCAL = LocalConfig()


def seat(cards, gib):
    return SeatPlan(cards, Degrees(data_parallel=cards), card_bytes=gib * GIB)


def node(host, cards, gib):
    return Node(host, (gib * GIB,) * cards)


def test_equal_nodes_get_the_seats_in_order_and_unequal_ones_the_seat_that_needs_them():
    equal = [node(host, 4, 80 - number) for number, host in enumerate("xyz")]
    assert placement({"east": seat(4, 80), "east-2": seat(4, 80)}, equal, LOCAL) == {"east": "x", "east-2": "y"}
    seats = {"east": seat(2, 24), "east-2": seat(8, 24), "east-3": seat(2, 80)}
    unequal = [node("x", 2, 80), node("y", 8, 24), node("z", 2, 24)]
    assert placement(seats, unequal, LOCAL) == {"east": "z", "east-2": "y", "east-3": "x"}


@pytest.mark.parametrize(
    ("nodes", "said"),
    [
        ([], "this command has 1: run it in a Slurm job with --nodes=2"),
        ([node("x", 4, 80), node("y", 3, 80)], "east-2 needs a node with 4 GPUs of 80 GiB"),
        ([node("x", 4, 40), node("y", 4, 80)], "east-2 needs a node with 4 GPUs of 80 GiB"),
    ],
)
def test_nodes_that_do_not_fit_are_refused_with_what_to_ask_for(nodes, said):
    with pytest.raises(ConfigError, match=said):
        placement({"east": seat(4, 80), "east-2": seat(4, 80)}, nodes, LOCAL)


@pytest.mark.parametrize(("second", "is_retried"), [(node("y", 4, 10), True), (node("y", 2, 80), False)])
def test_a_full_gpu_is_a_fault_of_its_node_and_too_few_are_a_mistake_of_the_job(second, is_retried):
    with pytest.raises(ConfigError) as refusal:
        placement({"east": seat(4, 80), "east-2": seat(4, 80)}, [node("x", 4, 80), second], LOCAL)
    assert isinstance(refusal.value, DeviceError) == is_retried


def test_a_job_whose_gpus_slurm_has_divided_otherwise_tries_other_nodes():
    with pytest.raises(DeviceError):
        placement({"east": seat(4, 80), "east-2": seat(2, 80)}, [node("x", 3, 80), node("y", 3, 80)], LOCAL)


def test_outside_of_a_job_the_stages_on_processors_share_this_machine():
    on_processor = SeatPlan(1, Degrees(), on_gpu=False)
    assert placement({"east": on_processor, "east-2": on_processor}, [], LOCAL) == {}


@pytest.fixture
def job(monkeypatch, capsys):
    """A job of three nodes with two GPUs each. Its `trials` has what the trial of a host's GPUs does."""
    job = SimpleNamespace(hosts=["x", "y", "z"], trials={}, tried=[])
    monkeypatch.setattr(os, "environ", {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "3"})
    monkeypatch.setattr(socket, "gethostname", lambda: "x")
    monkeypatch.setattr(job_nodes, "free_memory", lambda: FreeMemory(GIB, (GIB, GIB)))
    monkeypatch.setattr(job_nodes, "complete_lists", lambda: None)

    def trial(config, console):
        job.tried.append((socket.gethostname(), config.local.world_size))
        job.trials.get(socket.gethostname(), lambda: None)()

    def srun(command, **options):
        for host in job.hosts:
            with monkeypatch.context() as task:
                task.setattr(os, "environ", dict(options["env"]))
                task.setattr(socket, "gethostname", lambda host=host: host)
                task.setattr("sys.argv", command[command.index(job_nodes.__name__) :])
                job_nodes.main()
        return SimpleNamespace(stdout=f"A prolog greets.\n{capsys.readouterr().out}".encode())

    monkeypatch.setattr(job_nodes, "check_own_devices", trial)
    monkeypatch.setattr(job_nodes, "subprocess", SimpleNamespace(run=srun, DEVNULL=None, PIPE=None))
    return job


def test_further_nodes_try_all_their_gpus_once_in_a_job_and_a_bad_bus_of_one_counts_for_its_stage(job):
    job.trials["z"] = lambda: os.environ.update({NO_DIRECT_TRANSFERS: "1"})
    for _ in range(2):
        assert [(node.host, len(node.gpus)) for node in checked_nodes(LOCAL)] == [("x", 2), ("y", 2), ("z", 2)]
    assert job.tried == [("y", 2), ("z", 2)]
    assert os.environ[NO_DIRECT_TRANSFERS] == "1"


def test_a_faulty_or_silent_node_fails_the_start(job):
    def wrong():
        raise DeviceError("Its GPU computes wrongly.")

    job.trials["y"] = wrong
    with pytest.raises(DeviceError, match="y: Its GPU computes wrongly"):
        checked_nodes(LOCAL)
    job.hosts.remove("y")
    with pytest.raises(DeviceError, match="1 of this job's 3 nodes could not be checked"):
        checked_nodes(LOCAL)


def test_a_job_requeues_once_when_a_node_with_a_stage_has_died(monkeypatch):
    living = dict.fromkeys("xyz", "")
    said = []
    monkeypatch.setattr(driver_features, "living_hosts", lambda: living)
    monkeypatch.setattr(driver_features, "is_running", lambda: True)
    monkeypatch.setattr(driver_features, "requeue", lambda: said.append("requeue"))
    config = SimpleNamespace(mesh=SimpleNamespace(nodes=["x", "y"]))
    watch = driver_features.NodeWatch(SimpleNamespace(config=config, notify=said.append))
    del living["z"]
    watch.status(None)
    assert not said
    del living["y"]
    watch.status(None)
    watch.status(None)
    assert "has lost y" in said[0] and said[1:] == ["requeue"]


@pytest.mark.slow
def test_the_printed_job_has_the_declared_cores_and_what_unequal_nodes_can_give(labs):
    machines = {
        "A": ("{gpu: rtx-4090, gpus: 1, cores: 12}",),
        "B": ("{gpu: rtx-4090, gpus: 4, cores: 64}", "{gpu: rtx-4090, gpus: 2, cores: 48}"),
        "C": ("{gpu: rtx-4090, gpus: 4, count: 2}",),
    }
    assert "sbatch --gpus-per-node=1 --cpus-per-task=12 my-runs" in labs.found(machines, stages=5)
    assert "sbatch --nodes=2 --gpus=6 --cpus-per-task=48 --mem=0 " in labs.run("B", "join", "--approve", FOUNDING)
    assert "--nodes=2 --gpus-per-node=4 --cpus-per-task=16 --mem=0 " in labs.run("C", "join", "--approve", FOUNDING)


@pytest.mark.slow
def test_the_plan_of_the_guides_trial_finds_the_cuts_that_its_founding_makes(labs):
    write_plans(labs.mail, FOUR)
    plan = labs.run("A", "plan", "--config", "run.yaml", "--participants", "sites.yml", *CUTS, 'data.source=""')
    assert "cannot train" not in plan and "Over all cuts" in plan


def test_a_lab_that_declares_fewer_nodes_than_the_host_has_listed_is_told(labs):
    labs.invite({"A": (CPU,), "B": (CPU,) * 3})
    assert "lists 3" not in labs.declare("B")
    sites = labs.mail / "sites.yml"
    sites.write_text(sites.read_text().replace(f"{CPU}, ", "", 1))
    assert "The participants file of A lists 3." in labs.declare("B")


@pytest.mark.slow
def test_a_club_whose_cuts_all_have_further_stages_refuses_to_serve_at_once(labs):
    half = "{device: cpu, tflops: 0.00005, cores: 6}"
    assert "sbatch --nodes=2 --cpus-per-task=6 my-runs" in labs.found(FOUR | {"A": (half, half)}, *CUTS)
    assert "cannot serve its model" in labs.run("A", "host", "--serve", "1", code=2)


@pytest.fixture
def with_one_cut(labs, monkeypatch):
    """Lab B has two nodes, each with a command of its own. Return a function that runs one of them in a job."""
    labs.found({"A": (CPU,), "B": (CPU, CPU)})
    monkeypatch.setattr(os, "environ", os.environ | {"SLURM_JOB_ID": "7"})

    def task(number, nodes, code):
        os.environ.update(SLURM_NODEID=str(number), SLURM_JOB_NUM_NODES=str(nodes))
        return labs.run("B", "join", code=code)

    return task


@pytest.mark.slow
def test_a_job_of_another_size_is_told_once_and_its_spare_node_takes_no_seat(with_one_cut, monkeypatch):
    def site(command):
        raise ConfigError(f"It has the seat {command.ticket.name}.")

    monkeypatch.setattr(GuestCommand, "site", site)
    assert "has 1 of the 2 nodes on which B has stages" in with_one_cut(0, 1, code=2)
    assert "--nodes" not in with_one_cut(0, 2, code=2)
    assert "--nodes=2 is enough" in with_one_cut(0, 3, code=2)
    second = with_one_cut(1, 3, code=2)
    assert "the seat B-2" in second and "--nodes" not in second
    assert with_one_cut(2, 3, code=0) == ""


@pytest.mark.slow
def test_with_one_cut_a_faulty_node_tries_again_and_requeues_although_the_others_still_run(with_one_cut, monkeypatch):
    def check_machine(*_, **__):
        raise DeviceError("Its GPU computes wrongly.")

    done = []
    monkeypatch.setattr(System, "check_machine", check_machine)
    monkeypatch.setattr(runner, "start_other", lambda arguments: done.append("again"))
    monkeypatch.setattr(retries, "PAUSE_S", 0.0)
    monkeypatch.setattr(retries, "job_fields", lambda: {"JobId": "7"})
    monkeypatch.setattr(retries, "is_running", lambda: True)
    monkeypatch.setattr(retries, "requeue", lambda name, hold: done.append(f"requeue {name}"))
    with_one_cut(0, 1, code=1)
    assert not done, "the job's script repeats a step that has ended"
    for _ in range(retries.TRIES):
        assert "computes wrongly" in with_one_cut(1, 2, code=1)
    assert done == ["again", "again", "requeue 7"]


def test_a_new_lab_tries_all_its_gpus_before_it_knows_its_seats(labs):
    labs.found({"A": (CPU,), "B": (CPU,)})
    folder = labs.box("B").rename(labs.box("B").with_name("hill"))
    (folder / "B").rename(folder / "hill")
    (folder / AWAITS_CUTS).touch()
    assert with_seat_devices(RunConfig(), folder, (), lambda: FreeMemory(GIB, (GIB,) * 4)).local.world_size == 4
