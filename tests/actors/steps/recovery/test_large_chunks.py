"""The large chunks of a fetched average and of frozen weights are hashed beside the control thread."""

from actors.steps.recovery.transfer_messages import StateChunk, TransferKind, WeightsOffer
from actors.steps.recovery.weight_transfer import WeightFetcher
from actors.steps.shared.arrays import digest
from actors.steps.shared.effects import ApplyUpdate, Offload, StoreWeights
from actors.steps.shared.events import OffloadDone, WeightsMissing
from tests.actors.steps.recovery.giving import average_offer, behind, chunk_of, give, update
from tests.actors.steps.support.parts import STEP, clear, context, notes, vector, wanted

OFFER = average_offer(STEP)
AVERAGE = update(STEP).average
WEIGHTS = vector(1, 2, 3)


def fetching():
    one, made = behind(held=STEP - 1, smallest_offloaded=0)
    made.seek()
    clear(one)
    return one, made


def run_threads(one):
    while offloads := wanted(one, Offload):
        one.out[:] = [effect for effect in one.out if not isinstance(effect, Offload)]
        for effect in offloads:
            one.offloads.finish(OffloadDone(effect.number, effect.work()))


def applied(one):
    return [effect.average.tolist() for effect in wanted(one, ApplyUpdate)]


def test_an_average_is_applied_when_threads_have_written_its_chunks():
    one, made = fetching()
    give(made, "s0b", OFFER, AVERAGE)
    assert len(wanted(one, Offload)) == 2 and not applied(one)
    run_threads(one)
    assert applied(one) == [AVERAGE.tolist()]


def test_a_second_copy_waits_and_replaces_a_damaged_first_one():
    one, made = fetching()
    made.offer("s0c", OFFER)
    give(made, "s0b", OFFER, AVERAGE + vector(1, 0, 0))
    made.chunk("s0c", *chunk_of(OFFER, AVERAGE, 0))
    assert len(wanted(one, Offload)) == 2
    run_threads(one)
    assert applied(one) == [AVERAGE.tolist()] and notes(one) == ["damaged"]


def test_chunks_of_a_fetch_that_has_ended_are_dropped():
    one, made = fetching()
    give(made, "s0b", OFFER, AVERAGE + vector(1, 0, 0))
    made.shards_lost()
    run_threads(one)
    assert not applied(one) and not notes(one)


def given_weights(values):
    one = context("s0a", (2, 1), smallest_offloaded=0)
    made = WeightFetcher(one)
    made.missing(WeightsMissing(0, (len(WEIGHTS),), "it is offline"))
    made.answered("s0b", WeightsOffer(("F32",), (digest(WEIGHTS),)))
    clear(one)
    for _ in range(2):
        made.chunk("s0b", StateChunk(TransferKind.WEIGHTS, 0, 0), (values,))
    assert len(wanted(one, Offload)) == 1 and not wanted(one, StoreWeights)
    return one, made


def test_frozen_weights_are_stored_when_a_thread_has_found_their_hash():
    one, _ = given_weights(WEIGHTS)
    run_threads(one)
    assert [effect.values.tolist() for effect in wanted(one, StoreWeights)] == [WEIGHTS.tolist()]


def test_damaged_frozen_weights_are_reported_and_not_stored():
    one, _ = given_weights(WEIGHTS + 1)
    run_threads(one)
    assert not wanted(one, StoreWeights) and len(notes(one)) == 1
