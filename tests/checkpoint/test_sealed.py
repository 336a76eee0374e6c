"""Sealed checkpoints: what the store can see, and what opens them."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations, count
from pathlib import Path

import fsspec
import pytest

from checkpoint import mailbox
from checkpoint.catalog import CheckpointState, inspect, newest_good
from checkpoint.commit import commit, finalize_stage
from checkpoint.format.errors import DamagedError, IncompleteError, SealedError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.seal import SealTerms
from checkpoint.reader import open_checkpoint
from checkpoint.sealing.format.keys import PrivateKey, PublicKey
from checkpoint.sealing.requests import Answers, KeyAnswer, KeyRequest
from checkpoint.sealing.shares import KeySet
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.store import Store
from tests.checkpoint.faults.faulty import Fault, FaultyFileSystem, Stopped
from tests.checkpoint.support.small_checkpoint import IMPATIENT, assert_restores, bits, inventory, save, values, write

TRUSTEES = [PrivateKey(name) for name in ("ada", "bo", "cy")]
PUBLIC = tuple(str(one.public) for one in TRUSTEES)
TERMS = SealTerms(str(PrivateKey("owner").public), "a-run", "a-run", PUBLIC, 2, (0.1, 0.4, 0.4, 0.1), 0.5)
ID = CheckpointId(0, 5)


def keys_of(wanted: KeySet, numbers: tuple[int, ...] = (0, 1)) -> tuple[bytes, ...]:
    return wanted.combine({number: wanted.shares_of(TRUSTEES[number]) for number in numbers})


@pytest.fixture
def sealed(tmp_path: Path) -> tuple[Store, Manifest, KeySet]:
    store = Store.open(str(tmp_path))
    manifest = save(store, ID, seal=TERMS)
    return store, manifest, load_keys(store, manifest)


def test_no_file_has_16_bytes_of_a_tensor_and_any_two_trustees_open_it(sealed, tmp_path: Path) -> None:
    store, manifest, keys = sealed
    tensors = [bits(values(one, ID.commit)).tobytes() for stage in (0, 1) for one in inventory(stage)]
    runs = {data[at : at + 16] for data in tensors for at in range(len(data) - 15)}

    def leaks(folder: str) -> bool:
        files = [path.read_bytes() for path in (tmp_path / folder).rglob("*") if path.is_file()]
        return any(run in data for data in files for run in runs)

    assert not leaks("")
    save(Store.open(str(tmp_path / "plain")), ID)
    assert leaks("plain"), "the search finds what is there"
    for pair in combinations(range(3), 2):
        assert_restores(store, manifest, keys_of(keys, pair))
    again = load_keys(store, save(store, CheckpointId(0, 6), seal=TERMS))
    assert len({*keys_of(keys), *keys_of(again)}) == 8, "a fresh key for each layer, writer and checkpoint"


def test_the_keys_of_a_layer_open_no_other_one(sealed) -> None:
    store, manifest, keys = sealed
    reader = open_checkpoint(store, manifest, keys=keys_of(keys.of_layers([2])))
    assert len(list(reader.read(inventory(1)))) == 3
    with pytest.raises(SealedError, match=r"sealed, and its trustees have given no key for 'model\.layers\.0"):
        next(reader.read(inventory(0)))


@pytest.mark.parametrize(
    ("tensor", "layer"),
    [
        ("model.embedding.weight", 0),
        ("optimizer.exp_avg.layers.1.self_attn.q_proj.lora_A", 2),
        ("optimizer.codec.before.1.forward", 2),
        ("optimizer.codec.after.0.calibration", 1),
        ("model.boundaries.0.sender.module.weight", 1),
        ("optimizer.exp_avg.boundaries.0.receiver.module.weight", 2),
        ("optimizer.step.norm.weight", 3),
        ("optimizer.outer_momentum.head.weight", 3),
    ],
)
def test_every_tensor_belongs_to_a_layer(tensor: str, layer: int) -> None:
    assert TERMS.layer_of(tensor) == layer


def test_too_few_wrong_and_foreign_shares_open_nothing(sealed, tmp_path: Path) -> None:
    _, _, keys = sealed
    with pytest.raises(SealedError, match="needs 2 of the trustees ada, bo, cy, but has the key shares of 1"):
        keys_of(keys, (2,))
    with pytest.raises(SealedError, match="is no trustee's"):
        keys.shares_of(PrivateKey("ada"))
    store = Store.open(str(tmp_path / "other"))
    other = load_keys(store, save(store, ID, run="other", seal=replace(TERMS, run="other")))
    with pytest.raises(SealedError, match="those of bo are not for this checkpoint"):
        keys.combine({0: keys.shares_of(TRUSTEES[0]), 1: other.shares_of(TRUSTEES[1])})
    first = keys.keys[0]
    for moved in (
        replace(keys, keys=other.keys),
        replace(keys, id=CheckpointId(0, 6)),
        replace(keys, terms=replace(TERMS, max_share=1.0)),
        replace(keys, keys=(replace(first, sealed=replace(first.sealed, layer=2)),)),
    ):
        with pytest.raises(DamagedError, match="not sealed for this run, checkpoint and layer"):
            moved.shares_of(TRUSTEES[0])


def test_one_changed_byte_of_any_file_is_found_without_a_key(sealed, tmp_path: Path) -> None:
    store, manifest, _ = sealed
    writers = [f"p{part.part:04}-{part.writer}" for stage in manifest.stages for part in stage.parts]
    files = [path for path in tmp_path.rglob("*.*") if path.name.startswith(("manifest", *writers))]
    assert len(files) == 9
    for path in files:
        data = path.read_bytes()
        for at in (0, len(data) // 2, len(data) - 1):
            path.write_bytes(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
            assert inspect(store, ID, deep=True).state is CheckpointState.DAMAGED
        path.write_bytes(data)
    assert inspect(store, ID, deep=True).state is CheckpointState.GOOD


def test_a_stage_with_a_plain_part_is_not_completed(tmp_path: Path) -> None:
    store = Store.open(str(tmp_path))
    parts = [write(store, ID, 0, 0, "good", TERMS), write(store, ID, 0, 1, "careless")]
    with pytest.raises(IncompleteError, match="careless has written its part"):
        finalize_stage(store, ID, 0, parts, inventory(0), TERMS)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [Fault.STOP_HALF, Fault.STOP_AFTER])
def test_a_crash_at_any_point_leaves_a_checkpoint_that_opens(tmp_path: Path, fault: Fault) -> None:
    for point in count():
        root = str(tmp_path / str(point))
        store = Store.open(root)
        save(store, ID, seal=TERMS)
        dying = FaultyFileSystem(
            fsspec.filesystem("file"), lambda at, _, point=point: fault if at == point else Fault.NONE
        )
        try:
            save(Store(dying, root, IMPATIENT), CheckpointId(0, 6), seal=TERMS)
            break
        except Stopped:
            newest, _ = newest_good(store, deep=True)
            assert_restores(store, newest, keys_of(load_keys(store, newest)))
    assert point > 25


@pytest.mark.slow
def test_nothing_is_overwritten_by_a_second_attempt_or_a_second_manifest(store_url: str) -> None:
    store = Store.open(store_url)
    parts = [write(store, ID, 0, 0, "same", TERMS) for _ in range(2)]
    assert parts[0].index_file != parts[1].index_file
    manifest = save(store, ID, seal=TERMS)
    store.create(ID.manifest, replace(manifest, created=7).to_bytes())
    assert commit(store, replace(manifest, created=8)).digest == manifest.digest


def test_answers_count_only_for_their_request_and_a_wrong_trustee_is_named(sealed) -> None:
    store, manifest, keys = sealed
    reply = PrivateKey("reply")
    request = KeyRequest(ID, manifest.digest, "somebody", reply.public)
    answers, (ada, bo, cy) = Answers(request, reply, keys), TRUSTEES
    for_other = KeyAnswer.granting(replace(request, asker="another"), ada, keys.shares_of(ada))
    forged = replace(KeyAnswer.refusing(request, bo, "no"), trustee=ada.public)
    wrong = KeyAnswer.granting(request, bo, keys.shares_of(cy))
    files = [b"junk", *(one.to_bytes() for one in (for_other, forged, wrong))]
    mailbox.post(store, mailbox.answers_folder(request.code), [("", data) for data in files])
    answers.collect(store)
    assert "no answer from ada, cy; bo: its key shares are wrong" in str(answers) and not answers.is_refused
    for trustee in (ada, cy):
        answers.take(KeyAnswer.granting(request, trustee, keys.shares_of(trustee)))
    assert_restores(store, manifest, answers.keys())


def test_a_mistyped_public_key_is_noticed() -> None:
    assert PublicKey.parse(PUBLIC[0]) == TRUSTEES[0].public
    for text in (PUBLIC[0][:-1], f"b{PUBLIC[0]}", PUBLIC[0][:20] + PUBLIC[1][20:]):
        with pytest.raises(ValueError, match="characters are missing or changed"):
            PublicKey.parse(text)
