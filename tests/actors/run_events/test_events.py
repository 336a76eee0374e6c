"""Every event has a sentence, also after its way through JSON."""

import dataclasses
import importlib
import json
import typing

from actors.run_events.base import RunEvent
from actors.run_events.leadership import VotersRemoved
from actors.run_events.membership import PartitionDetected
from tests.shape.modules import load


def example(annotation):
    if typing.get_origin(annotation) is tuple:
        return (example(typing.get_args(annotation)[0]),) * 2
    if arguments := typing.get_args(annotation):
        return example(arguments[0])
    return annotation(1)


def test_every_event_has_a_kind_and_the_same_sentence_after_json():
    modules = [name for name in load() if name.startswith("actors.run_events.") or name.endswith(".events")]
    assert {"actors.run_events.driver", "actors.club.events"} <= set(modules)
    found = [one for name in modules for one in vars(importlib.import_module(name)).values() if isinstance(one, type)]
    classes = {one for one in found if issubclass(one, RunEvent)} - {RunEvent}
    assert classes
    for cls in classes:
        types = typing.get_type_hints(cls)
        event = cls(*(example(types[field.name]) for field in dataclasses.fields(cls)))
        assert event.kind and event.sentence and "{" not in event.sentence, cls
        assert cls(**json.loads(json.dumps(event.fields()))).sentence == event.sentence


def test_a_template_lists_tuples_and_leaves_braces_in_values_alone():
    assert " ann, {remaining}, and " in VotersRemoved(("ann", "{remaining}"), 3).sentence


def test_a_partition_event_lists_at_most_eight_names_but_keeps_all():
    names = tuple(f"n{number}" for number in range(9))
    assert "n7)" in PartitionDetected(names[:8], 20).sentence
    assert "n7, ...)" in PartitionDetected(names, 20).sentence
    assert PartitionDetected(names, 20).fields() == {"silent": names, "reachable": 20}
