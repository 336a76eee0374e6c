"""Mocked machines at the real doors of the shipped open runs, at their real size."""

# The fixtures come from the tests of the door.
import contextlib
import os
import shutil
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import psutil
import pytest

from actors.interface.errors import problem
from actors.interface.shard_needs import ShardNeeds
from actors.interface.spec import step_setup
from actors.shards.memory_fit import FreeMemory, participant_memory, stage_capacity
from actors.transport.wire.errors import IdentityError
from orchestrator.config import home_threads
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.open_run.admission.service import DoorService
from orchestrator.open_run.contributor import cards, minimums
from orchestrator.open_run.contributor.account import own_account
from orchestrator.run.cluster.machines import Machine, spread
from orchestrator.run.doctor.machine import check_memory, check_processor
from orchestrator.run.participants.specs import participant_spec
from sharding.plan.memory import DRIVER
from tests.orchestrator.config.resolved import load_resolved
from tests.orchestrator.open_run.admission.test_service import free_ports, own_state, status_of  # noqa: F401
from tests.orchestrator.open_run.contributor.test_role import FINISHED, Home, identity_in

GIB = 2**30
JOINABLE = sorted(path.name for path in RUN_CONFIGS.glob("*.yaml") if "reserved_stages:" in path.read_text())


@pytest.fixture(autouse=True)
def own_machine(monkeypatch):
    monkeypatch.setattr(minimums, "free_bytes", lambda folder: 10**12)
    monkeypatch.setattr(
        "orchestrator.open_run.contributor.door_queue.DoorQueue.uplink_mbps", lambda self, least: 1000.0
    )
    with mock.patch.dict(os.environ):
        os.environ.pop(cards.VISIBLE, None)
        yield


class Pc(Home):
    def __init__(self, memory_gib, *cards_gib, end=FINISHED):
        super().__init__(end)
        self.free = FreeMemory(int(memory_gib * GIB), tuple(int(card * GIB) for card in cards_gib))

    def measure(self, config, up_mbps):
        return minimums.Machine("A card", 100.0, up_mbps, self.free)

    def stages(self):
        """Return the number of open stages that its participant would take, once Ray has started."""
        spec = replace(participant_spec(self.configs[0], "", None, 0), needs=ShardNeeds(1, 1.0, 1.0))
        capacity = stage_capacity(spec, replace(self.free, machine=self.free.machine - DRIVER))
        return sum(size <= (capacity or size) for size in step_setup(spec).stage_bytes[:-1])


@contextlib.contextmanager
def door_of(name, *settings):
    config = load_resolved(
        str(RUN_CONFIGS / name), ["run_id=lab", f"public.listen=127.0.0.1:{free_ports(1)[0]}", *settings]
    )
    model = replace(config.model, vocab_size=config.model.vocab_size or 256, separator_id=0)
    config = replace(config, model=model, data=replace(config.data, source="none", fingerprint="0" * 32))
    service = DoorService(config, print)
    with service.opened():
        service.begin(config, ["founder"])
        service.look(status_of(*[[1.0]] * config.layout.stages))
        yield service._terms


@pytest.mark.parametrize("name", JOINABLE)
def test_the_stated_memory_is_enough_and_a_smaller_machine_hears_what_it_lacks(name):
    with door_of(name) as terms:
        exact = Pc(terms.memory_gib, terms.card_gib)
        assert exact.join() == 0 and exact.stages()
        with pytest.raises(ConfigError, match=r"of a GPU, which is .* more than is free"):
            Pc(terms.memory_gib, 0.95 * terms.card_gib).join()
        with pytest.raises(ConfigError, match=r"of the memory, which is .* more than is free"):
            Pc(0.95 * terms.memory_gib, terms.card_gib).join()


@pytest.mark.parametrize(
    ("name", "memory", "card", "offload"),
    [("open_3b.yaml", 13, 11, "none"), ("open_3b.yaml", 30, 5.5, "cpu"), ("open_8b.yaml", 60, 23, "none")],
)
def test_a_pc_chooses_the_settings_with_which_it_fits(name, memory, card, offload):
    pc = Pc(memory, card)
    with door_of(name):
        assert pc.join() == 0
        with pytest.raises(ConfigError, match=r"would fit with local.activation_checkpointing=auto"):
            Pc(memory, card).join("local.activation_checkpointing=false", "local.kept_microbatches=0")
    assert pc.configs[0].local.offload == offload and pc.stages() == pc.configs[0].layout.stages - 1
    assert "a day to the disk" in pc.terminal.getvalue()


def test_a_small_disk_is_refused(monkeypatch):
    monkeypatch.setattr(minimums, "free_bytes", lambda folder: 8e9)
    with door_of("open_3b.yaml"), pytest.raises(ConfigError, match=r"of disk, which is 7.\d+ GB more"):
        Pc(30, 24).join()


def test_after_a_resume_with_longer_rows_a_home_hears_that_it_no_longer_fits():
    def until_the_resume(started):
        lab.close()
        lab.enter_context(door_of("open_3b.yaml", "train.seq_len=32768", "checkpoint.first_timeline=1"))
        pc.ask_for_news()
        return replace(FINISHED, outcome="stopped")

    pc = Pc(13, 11, end=until_the_resume)
    with contextlib.ExitStack() as lab, pytest.raises(ConfigError, match="cannot use this machine: the smallest stage"):
        lab.enter_context(door_of("open_3b.yaml"))
        pc.join()
    assert len(pc.configs) == 1


@pytest.mark.parametrize(("memory", "limit", "used"), [(120, 0, 4), (120, 3, 3), (28, 0, 2)])
def test_one_command_uses_all_cards_that_the_machine_and_its_owner_have_room_for(memory, limit, used, monkeypatch):
    started = mock.Mock()
    monkeypatch.setattr(cards, "subprocess", SimpleNamespace(Popen=started, DEVNULL=None))
    first = Pc(memory, 24, 24, 24, 24)
    settings = f"limits.cards={limit}", "limits.gb_per_day=120"
    with door_of("open_3b.yaml"):
        first.join(*settings)
        assert [call.kwargs["env"][cards.VISIBLE] for call in started.mock_calls] == ["1", "2", "3"][: used - 1]
        os.environ.update(started.call_args.kwargs["env"])
        last = Pc(memory, 24)
        last.join(*settings, name="")
    assert f"uses {used} of its 4 GPUs" in first.terminal.getvalue()
    assert first.configs[0].site.names != last.configs[0].site.names
    assert first.configs[0].limits.gb_per_day == last.configs[0].limits.gb_per_day == 120 / used


def test_a_second_command_gets_its_own_seat_under_the_same_account_if_it_has_its_own_card():
    def meanwhile(started):
        with pytest.raises(ConfigError, match="needs a GPU of its own"):
            second.join(name="Ada-gpu1")
        os.environ[cards.VISIBLE] = "1"
        second.join(name="Ada-gpu1")
        return FINISHED

    first = Pc(30, 24, end=meanwhile)
    second = Pc(30, 24)
    with door_of("open_3b.yaml"):
        first.join()
    assert own_account().name == "Ada"
    assert identity_in(first.configs[0]).peer_id != identity_in(second.configs[0]).peer_id


def test_a_copy_of_the_account_gets_another_seat_and_an_open_key_gets_a_sentence(tmp_path, monkeypatch):
    account = own_account("Ada")
    key = cards.seat_key(account, "owner", "")
    assert cards.seat_key(account, "owner", "").peer_id == key.peer_id
    monkeypatch.setenv("XDG_STATE_HOME", str(shutil.copytree(tmp_path / "state", tmp_path / "clone")))
    assert own_account().id == account.id and cards.seat_key(own_account(), "owner", "").peer_id != key.peer_id
    key.key_path.chmod(0o666)
    with pytest.raises(IdentityError) as refused:
        cards.seat_key(account, "owner", "")
    assert "chmod 600" in problem(refused.value)


@pytest.mark.parametrize(
    "files",
    [
        {"cpu.max": "765000 100000", "memory.max": 8 * 10**9, "memory.current": 0},
        {"cpu/cpu.cfs_quota_us": 765000, "cpu/cpu.cfs_period_us": 100000, "memory/memory.limit_in_bytes": 8 * 10**9},
    ],
    ids=["v2", "v1"],
)
def test_a_container_is_judged_by_its_limits(files, tmp_path, monkeypatch):
    for name, value in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(f"{value}\n")
    monkeypatch.setattr(home_threads, "CPU_QUOTA", tmp_path / "cpu.max")
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: range(96))
    monkeypatch.setattr(psutil, "cpu_count", lambda logical: 48)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=500 * GIB))
    assert home_threads.with_most_cores(load(str(RUN_CONFIGS / "open_3b.yaml")), ()).local.threads == 5
    assert [next(check()).text[0] for check in (check_memory, check_processor)] == ["8", "7"]


def test_a_holder_reserves_its_threads_and_its_memory_and_gets_a_machine_that_has_them():
    config = load(str(RUN_CONFIGS / "open_3b.yaml"), ["ray.gpus_per_shard=1", "ray.cpus_per_shard=1"])
    holder = participant_spec(config, "", 1, 1)
    assert holder.needs.bundles() == [{"CPU": holder.local.threads, "memory": participant_memory(holder).machine.total}]
    machines = [Machine("", 64, 0, 64, 0, "small", 4 * GIB), Machine("", 8, 0, 8, 0, "large", 64 * GIB)]
    assert spread([(1, holder.needs)] * 2, machines, []) == ["large"] * 2


def test_a_contributor_hears_for_which_uplink_her_traffic_is_estimated():
    with door_of("open_3b.yaml") as terms:
        assert "That is with 100 Mbit/s." in minimums.costs(load(None, []), terms)
