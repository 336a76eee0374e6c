"""A contributor with one bug, which is derived from `tests/worlds/field_subjects.py` and the types of the fields."""
