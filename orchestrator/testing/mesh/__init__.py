"""A user's config in virtual time, with the real engine: what `tessera.testing.simulate` runs.

driver.py          prepares a run as the real driver does, watches its participants, and writes the report
refusals.py        the settings that need processes or Ray
links.py           the section `emulate` as links and speeds of a world
churn.py           scheduled joins and leaves
seeded_crypto.py   real signatures from seeded keys
"""
