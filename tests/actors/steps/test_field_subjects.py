"""Each field that a contributor can send says what it is about."""

from dataclasses import dataclass, fields

import pytest

from actors.messaging.registry import message_classes
from actors.steps.consensus.leader_messages import ReportUpdate
from tests.worlds.field_subjects import FOUNDERS_MESSAGES, SUBJECTS, Subject, Subjects, declared_fields


def test_every_field_that_a_contributor_can_send_has_a_subject():
    for kind in message_classes():
        assert (kind in SUBJECTS) != (kind in FOUNDERS_MESSAGES), f"list {kind.__name__} once in field_subjects.py"
        if kind in SUBJECTS:
            declared_fields(kind)


def test_each_entry_names_the_fields_of_its_class_once():
    for kind, subjects in SUBJECTS.items():
        named = f"{subjects.sender} {subjects.others} {subjects.proven}".split()
        assert sorted(named) == sorted(field.name for field in fields(kind)), kind.__name__


def test_a_field_inside_another_has_a_subject_of_its_own():
    subjects = {field.name: field.subject for field in declared_fields(ReportUpdate)}
    assert subjects["ReportUpdate.report.tokens_per_s"] is Subject.SENDER
    assert subjects["ReportUpdate.report.unreachable"] is Subject.OTHERS


@dataclass
class Inner:
    rumour: str


@dataclass
class Outer:
    inner: dict[str, Inner] | None


def test_a_nested_field_without_a_subject_is_named(monkeypatch):
    monkeypatch.setitem(SUBJECTS, Outer, Subjects(sender="inner"))
    with pytest.raises(LookupError, match=r"what Inner\.rumour is about"):
        declared_fields(Outer)
