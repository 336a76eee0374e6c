"""Slurm: Ray on the nodes of a job, seats in a run of others, and the requeue of a job that has to end."""
