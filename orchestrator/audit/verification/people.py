"""Tells which keys are the machines of one person."""

from __future__ import annotations

import re
from collections.abc import Mapping

from checkpoint.format.names import ascii_name
from orchestrator.tickets.people import SITE_NAME


def people_of(names: Mapping[str, str], groups: Mapping[str, str]) -> dict[str, str]:
    """Return the person's name for each peer id that a ticket with `--name` has admitted.

    The owner has signed both that Ada and Ada-2 have these names, and that they are in the group `site-ada`. A name
    alone proves nothing, and other sites, such as a cluster, are no persons.
    """
    spelled: dict[str, str] = {}
    people = {}
    for peer in sorted(groups.keys() & names.keys(), key=lambda peer: (len(names[peer]), names[peer])):
        for person in (names[peer], re.sub("-[0-9]+$", "", names[peer])):
            if groups[peer] == f"site-{ascii_name(person.lower(), SITE_NAME)}":
                people[peer] = spelled.setdefault(groups[peer], person)
    return people
