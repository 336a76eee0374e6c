"""What reaches the driver's folder from the disks of nodes, and what stays there. Ray is replaced."""

from __future__ import annotations

import errno
import os
import shutil
from dataclasses import replace

import pytest
import torch

from actors.participant.own_store import prepare_store
from actors.participant.storage.node_folders import ORIGIN, private_folder, read_copy
from checkpoint.commit import commit, finalize_stage
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.format.slices import TensorSlice
from checkpoint.part_writer import WriteSizes
from checkpoint.storage.store import Store
from checkpoint.write_part import write_part
from orchestrator.config.loading import as_yaml, load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.checkpoints.store_choice import with_store
from orchestrator.run.local.active_runs import ActiveRun
from orchestrator.run.local.orphans import command_settings, orphaned_run
from orchestrator.run.mirror import collecting
from orchestrator.run.mirror.copying import LaunchCopies, find_sources
from tests.integration.nodes import Node
from tests.system.runs import good

WEIGHT = TensorSlice("model.weight", "float32", (8, 64), (0, 0), (8, 64))
SIZES = WriteSizes(file_bytes=512, entry_bytes=256, block_bytes=256)


class Scene:
    """Two nodes that keep the same checkpoints of several files."""

    def __init__(self, folder):
        self.output = folder / "output"
        self.origin = self.output / "models" / "abc"
        self.nodes = [Node(folder / "a"), Node(folder / "b")]
        self.said = []

    def config(self, *settings):
        return load(None, ["run_id=next", f"telemetry.output={self.output}", *settings])

    def save(self, *commits, run="first", timeline=0, created=1):
        folders = []
        for node in self.nodes:
            with node.at_home():
                folders.append(private_folder(f"{run}.1"))
        store = Store.open(str(folders[0] / "ada"))
        prepare_store(str(folders[0] / "ada"), "a")
        (folders[0] / ORIGIN).write_text(str(self.origin))
        for number in commits:
            id = CheckpointId(timeline, number)
            tensors = [(WEIGHT, torch.full(WEIGHT.shape, float(number)))]
            part = write_part(store, PartPlace(id, 0, 0, 1, "ada"), [WEIGHT], tensors, SIZES)
            stage = finalize_stage(store, id, 0, [part], [WEIGHT])
            position = {"fingerprint": "", "samples": 0}
            commit(store, Manifest(id, run, created, (stage,), as_yaml(self.config()), data_position=position))
        shutil.copytree(folders[0], folders[1], dirs_exist_ok=True)

    def bring(self, progress=lambda size: None, **rules):
        copies = LaunchCopies(find_sources([], self.nodes), str(self.origin), progress)
        copies.bring(CheckpointConfig(**rules))
        copies.delete_if_replaced()
        return self.commits

    def start(self, *settings):
        collecting.collect(self.config(*settings), self.nodes, self.said.append)
        return self.commits

    @property
    def commits(self):
        return [int(folder[-10:]) for folder in good(self.origin)]

    @property
    def is_on_nodes(self):
        return any(node.has("t*") for node in self.nodes)


@pytest.fixture
def scene(tmp_path, monkeypatch):
    monkeypatch.setattr(collecting, "participant_actors", lambda run: ["ada"] if run == "living" else [])
    monkeypatch.setattr(collecting, "end_mirror", lambda name: None)
    return Scene(tmp_path)


def data_files(node, commit):
    return node.has(f"t*-c{commit:010d}/*/*.distcp")


def test_the_folder_gets_what_the_retention_keeps_and_then_the_nodes_are_cleared(scene):
    scene.save(10, 20, 30, 40, 50)
    assert scene.bring(keep_last=2, keep_every_n=20) == [50, 40, 20]
    assert not scene.is_on_nodes
    scene.save(60)
    assert scene.bring(keep_last=2, keep_every_n=20) == [60, 50, 40, 20]
    scene.save(70)
    assert scene.bring(keep_last=2, keep_every_n=20) == [70, 60, 40, 20]


def test_a_damaged_copy_is_replaced_by_that_of_another_node(scene):
    scene.save(10)
    for node, number in zip(scene.nodes, (0, 1), strict=True):
        file = data_files(node, 10)[number]
        file.write_bytes(bytes(file.stat().st_size))
    assert scene.bring() == [10]


def test_a_checkpoint_without_a_good_copy_of_a_file_gets_no_manifest_and_stays_on_the_nodes(scene):
    scene.save(10, 20)
    for node in scene.nodes:
        data_files(node, 20)[-1].write_bytes(b"damaged")
    assert scene.bring() == [10]
    assert not (scene.origin / CheckpointId(0, 20).manifest).exists() and scene.is_on_nodes


def test_a_node_that_falls_silent_during_the_copy_is_replaced(scene):
    scene.save(10)
    assert scene.bring(lambda size: setattr(scene.nodes[0], "is_alive", False)) == [10]


def test_a_slow_copy_outlasts_the_retention_of_the_nodes(scene):
    scene.save(10)

    def delete_on_nodes(size):
        for node in scene.nodes:
            for folder in node.folder.glob("tessera/checkpoints/*/ada/t*"):
                shutil.rmtree(folder, ignore_errors=True)

    assert scene.bring(delete_on_nodes) == [10]


def test_after_a_full_disk_the_copies_stay_and_the_next_start_fetches_only_the_rest(scene, monkeypatch):
    scene.save(10)
    last = data_files(scene.nodes[0], 10)[-1].name
    put = Store._put_local

    def full(store, path, data, **options):
        if path.endswith(last):
            raise OSError(errno.ENOSPC, "No space left on device")
        put(store, path, data, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Store, "_put_local", full)
        with pytest.raises(StoreError):
            scene.bring()
        with pytest.raises(ConfigError, match=r"checkpoints of run first .* No space left"):
            scene.start()
    assert scene.commits == [] and scene.is_on_nodes
    read = []
    monkeypatch.setattr(
        "orchestrator.run.mirror.copying.read_copy", lambda *ask: read.append(ask[1]) or read_copy(*ask)
    )
    assert scene.start() == [10]
    assert [path.rpartition("/")[2] for path in read if path.endswith(".distcp")] == [last]


@pytest.mark.parametrize("is_named", [False, True])
def test_a_start_takes_what_its_command_has_left_under_another_run_id(scene, is_named):
    scene.save(10, 20)
    assert scene.start(*[f"checkpoint.url={scene.origin}"] * is_named) == [20, 10]
    assert "step 20 of run first" in scene.said[0] and not scene.is_on_nodes


@pytest.mark.parametrize(
    ("run", "setting"),
    [("living", "train.seed=0"), ("first", "optimizer.lr=0.5"), ("first", "checkpoint.url=/another/folder")],
)
def test_a_start_leaves_the_checkpoints_of_a_living_run_of_another_training_or_for_another_folder(scene, run, setting):
    scene.save(10, run=run)
    assert scene.start(setting) == [] and scene.is_on_nodes


def test_a_start_that_fetches_the_finished_model_has_nothing_left_to_train(scene):
    scene.save(scene.config().train.steps)
    assert collecting.collect(scene.config(), scene.nodes, scene.said.append) == str(scene.origin)
    assert not collecting.collect(scene.config(), scene.nodes, scene.said.append), "the next one begins anew"


def test_a_start_deletes_no_checkpoint_to_which_its_command_may_go_back(scene):
    scene.save(10)
    scene.start()
    scene.save(20, 30)
    assert scene.start("checkpoint.keep_last=2") == [30, 20, 10]


def test_a_node_that_returns_late_does_not_displace_the_model_of_a_run_that_has_got_further(scene):
    scene.save(30, run="second", created=2)
    scene.start()
    scene.save(20, timeline=1)
    assert scene.start() == [30] and not scene.is_on_nodes


def test_a_launch_learns_of_a_later_step_on_nodes_that_have_come_back_since_its_start(scene):
    config = scene.config(f"checkpoint.url={scene.origin}", f"checkpoint.resume={scene.origin}")

    def has_later_step(commit):
        rules = replace(config.checkpoint, resume_commit=commit, copies="next.1")
        return collecting.has_later_step(replace(config, checkpoint=rules), scene.nodes)

    scene.save(20)
    assert has_later_step(None) and has_later_step(10) and not has_later_step(20)
    for node in scene.nodes:
        data_files(node, 20)[0].unlink()
    assert not has_later_step(10), "it is not whole"


def test_a_config_that_was_taken_from_a_checkpoint_does_not_name_the_copies_of_that_launch(scene):
    config = scene.config()
    config = replace(config, checkpoint=replace(config.checkpoint, copies="first.1"))
    assert not with_store(config, scene.said.append).checkpoint.copies


def test_after_a_lost_head_a_command_would_attach_to_its_newest_run(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(ActiveRun, "check_reachable", lambda note: None)  # the new head has the same address
    config = load(None, [])
    for written_at, run_id in enumerate(("job-b", "job-a", "job-c", "job-ab")):
        note = ActiveRun(run_id, "127.0.0.1:1", "", 0, settings=command_settings(config)).write()
        os.utime(note, (written_at, written_at))
    assert orphaned_run(config).run_id == "job-ab"
