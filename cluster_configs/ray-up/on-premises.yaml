# A Ray cluster for Tessera on your own machines: one is the head, each other one with a GPU has a participant.
#
#   ray up cluster_configs/ray-up/on-premises.yaml        # in the project's folder
#   ray dashboard cluster_configs/ray-up/on-premises.yaml # then jobs can be submitted to http://127.0.0.1:8265
#   ray down cluster_configs/ray-up/on-premises.yaml
#
# All machines need Docker with the NVIDIA container toolkit, and accept the SSH key below.
cluster_name: tessera

provider:
  type: local
  head_ip: 192.0.2.10
  worker_ips: [192.0.2.11, 192.0.2.12, 192.0.2.13, 192.0.2.14]

auth:
  ssh_user: ubuntu
  ssh_private_key: ~/.ssh/id_ed25519

docker:
  image: rayproject/ray:2.61.0-py314-gpu
  container_name: tessera
  # When memory runs out, Ray would kill a participant's control process first. The kernel kills a shard, which is rebuilt.
  run_options: [--env=RAY_memory_monitor_refresh_ms=0, --env=RAY_worker_oom_score_adjustment=0]

# Each node installs Tessera from your clone, so a job needs to bring only your own project.
file_mounts:
  /home/ray/project: .
rsync_exclude: ["**/.git", "**/.git/**"]
rsync_filter: [.gitignore]
setup_commands:
  - pip install uv && uv pip install --system /home/ray/project

head_start_ray_commands:
  - ray stop
  # With `--num-cpus=0 --num-gpus=0` no participant runs on the head. Leave it out if the head has a GPU for one.
  - >-
    ulimit -n 65536; ray start --head --port=6379 --num-cpus=0 --num-gpus=0
    --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - ray stop
  - ulimit -n 65536; ray start --address=$RAY_HEAD_IP:6379
