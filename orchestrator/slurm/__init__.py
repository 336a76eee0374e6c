"""Slurm: Ray on the nodes of a job, seats in a run of others, and the requeue of a job that has to end.

A lab's job that fails to start or to switch tries three times, and then requeues. After five such requeues in a row, it
is held.
"""

HOOK_MODULES = (
    "orchestrator.slurm.job",
    "orchestrator.slurm.job_cluster",
    "orchestrator.slurm.waiting_jobs",
)
