"""Tells which keys are the machines of one person."""

from __future__ import annotations

import re
from collections.abc import Mapping


def people_of(names: Mapping[str, str], groups: Mapping[str, str]) -> dict[str, str]:
    """Return the person's name for each peer id that a ticket with `--name` has admitted.

    The owner has signed both that Ada and Ada-2 have these names, and that they are in the group `site-ada`. A name
    alone proves nothing, and other sites, such as a cluster, are no persons.
    """
    spelled: dict[str, str] = {}
    people = {}
    for peer in sorted(groups.keys() & names.keys(), key=lambda peer: (len(names[peer]), names[peer])):
        kind, _, site = groups[peer].partition("-")
        if kind == "site" and re.fullmatch(rf"{re.escape(site)}(-[0-9]+)?", names[peer].lower()):
            people[peer] = spelled.setdefault(site, names[peer][: len(site)])
    return people
