"""What `tessera.testing.simulate` runs: a user's config in virtual time, with the real protocols and engine.

One seed replays a run exactly. From the top down:

    driver.py         prepares a run as the real driver does, watches its participants, and writes the report
    refusals.py       refuses the settings that need processes or Ray
    links.py          turns the section `emulate` into the links and speeds of a world
    churn.py          lets participants join and leave as scheduled
    feed.py           lets a live source reach the participants
    faults.py         names the kinds of faults, and reads a user's schedule
    injection.py      lets these faults happen
    world.py          starts, kills and pauses the participants' processes
    home.py           is one machine, with its disk and its process
    shards.py         gives the operations of an engine their virtual time; `real_engine.py` builds the engine
    seeded_crypto.py  signs with seeded keys, and with the certificates of `stub_crypto.py`
    process_loop.py   is the asyncio loop of one process
    network.py        delays, loses and reorders messages
    kernel.py         is the clock, and the source of randomness

The worlds that check the protocols' invariants build on these, in `tests/worlds/`.
"""
