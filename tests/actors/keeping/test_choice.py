"""Which pieces of text a member fetches, and who takes the copies of one who leaves."""

from __future__ import annotations

from actors.keeping.choice import Disk, RunState, has_handed_over, keepers_of, wanted_files
from actors.keeping.listing import LEAVING, Blob
from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId

ID = CheckpointId(0, 20)
PART = f"{ID.folder}/stage-0000/p0000-a"
SMALL, DATA = [ID.manifest, f"{PART}.index.json"], f"{PART}-00000.distcp"
BUNDLE = "a" * 64
PIECE = f"texts/{BUNDLE}/{'b' * 64}"
RUN, RULES = RunState(ID, whole=ID), CheckpointConfig(keepers=2)


def disks(**paths):
    return {name: Disk(name, dict.fromkeys(own, Blob.of(b"x"))) for name, own in paths.items()}


def wanted(me, present):
    return [path for path, _ in wanted_files(me, present, RUN, RULES, repairs=False)]


def test_only_a_member_who_wishes_for_a_bundle_fetches_it():
    present = disks(ada=[PIECE], bo=[f"wishes/text-{BUNDLE}"], cy=[f"wishes/text-{'c' * 64}"])
    assert (wanted("bo", present), wanted("cy", present), wanted("ada", present)) == ([PIECE], [], [])


def test_the_copies_of_a_member_who_leaves_are_made_again_at_once_and_she_waits_for_that():
    staying = {"bo": [*SMALL, DATA], "cy": SMALL}
    assert wanted("cy", disks(ada=[*SMALL, DATA], **staying)) == []

    present = disks(ada=[*SMALL, DATA, LEAVING], **staying)
    assert wanted("cy", present) == [DATA] and not has_handed_over("ada", present, RUN, RULES)
    assert has_handed_over("ada", present | disks(cy=[*SMALL, DATA]), RUN, RULES)


def test_each_lab_keeps_the_parts_of_one_other_and_its_nodes_take_turns():
    labs = {"a": "north", "b": "east", "c": "south", "d": "east", "e": "north", "f": "east"}

    def keepers(writer, stage):
        files = {DATA: Blob.of(b"x")}
        present = {peer: Disk(lab, files if lab == writer else {}) for peer, lab in labs.items()}
        return {peer for peer in keepers_of([DATA], present, 2, stage) if labs[peer] != writer}

    assert [keepers("north", stage) for stage in range(3)] == [{"b"}, {"d"}, {"f"}]
    assert (keepers("east", 0), keepers("south", 1)) == ({"c"}, {"e"})
