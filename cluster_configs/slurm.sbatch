#!/bin/bash
# Trains on the nodes of a Slurm job, or lets each of them join somebody else's run. Activate Tessera's environment, and
# give sbatch what your cluster needs, such as --partition and --account:
#
#   sbatch --nodes=2 --gpus-per-node=2 --cpus-per-task=8 --mem=32G my-runs/slurm.sbatch train --config my-runs/cluster.yaml
#   sbatch --nodes=4 --gpus-per-node=1 my-runs/slurm.sbatch join tessera-open1-... --name Ada
#
#SBATCH --job-name=tessera
#SBATCH --ntasks-per-node=1
#SBATCH --time=4:00:00
#
# These suit a node with one GPU. Delete them if you ask with --cpus-per-gpu, --mem-per-cpu or --mem-per-gpu.
#SBATCH --cpus-per-task=4
#SBATCH --mem=16G
#
# Three minutes before its time limit, the job writes a checkpoint and requeues itself. A large model may need more.
#SBATCH --signal=B:USR1@180
#SBATCH --requeue
#SBATCH --open-mode=append

(($#)) || set -- train --config my-runs/cluster.yaml

# Slurm signals only the script's own process, so Tessera has to take its place.
# In a job array, add what differs between the tasks, such as train.seed=$SLURM_ARRAY_TASK_ID.
exec tessera slurm "$@"
