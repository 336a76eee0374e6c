"""Live sources, which give the rows of the next steps only when the steps before are committed.

    live_settings.py   completes the config of such a run, and refuses what cannot work with it
    rounds.py          runs the source with a `tessera.LiveModel`, and turns each of its rounds into steps
    feeder.py          hands these to the participants, and reads their weights
    runner.py          runs the feeder in the driver of a Ray job
    world_feed.py      runs it in virtual time
    reference_rows.py  runs the source in `tessera reference`, which has no participants

The participants' side is in `actors/live_source/`.
"""

HOOK_MODULES = (
    "orchestrator.live_source.driver_hooks",
    "orchestrator.live_source.live_settings",
    "orchestrator.live_source.reference_rows",
    "orchestrator.live_source.world_feed",
)
