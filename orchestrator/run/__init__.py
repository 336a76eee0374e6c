"""Carries out a run, from a loaded config to its report.

`tessera train` calls `tessera/runs.py`, which calls `starting.py` and `driver.py`. They use these folders in order:

    preparation/    fills in what the data and the pretrained model decide
    checkpoints/    chooses and claims the store, and the checkpoint to resume from
    features/       makes what lives beside the run, also that of the extensions
    cluster/        connects to Ray; `local/` starts a cluster where there is none
    participants/   creates the actors, and gives them their certificates and each other's addresses
    monitoring/     polls them until the end; `elastic/` replaces lost ones, and `mirror/` collects their checkpoints
    ending/         signals and the stop with a last checkpoint, which `site_ending.py` carries out

The other folders are for commands beside a run: `control/` gives it orders, `doctor/` checks a machine, and
`reference/` repeats the training in one process.
"""
