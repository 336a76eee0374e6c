# A Ray cluster with autoscaling on one machine: try there which nodes a run asks for, before you pay for them.
#
#   RAY_FAKE_CLUSTER=1 ray start --head --num-cpus=0 --autoscaling-config=cluster_configs/local.yaml
#   tessera train --config cluster_configs/runs/cluster.yaml
#   ray stop    # ends every Ray cluster on this machine
#
# Ray starts a node for each participant that has no room, and ends nodes that are idle. A node is a group of processes
# on this machine. Its resources are only declared.
cluster_name: tessera-local
max_workers: 8
idle_timeout_minutes: 1

provider:
  type: fake_multinode
  use_node_id_as_ip: true
  disable_node_updaters: true
  disable_launch_config_check: true

available_node_types:
  ray.head.default:
    resources: {CPU: 0}
    node_config: {}
    max_workers: 0
  worker:
    resources: {CPU: 1, object_store_memory: 100000000}
    node_config: {}
    min_workers: 0
    max_workers: 8
head_node_type: ray.head.default

# Ray reads these, although nodes on this machine need no setup.
auth: {}
docker: {}
upscaling_speed: 1.0
initialization_commands: []
setup_commands: []
head_setup_commands: []
worker_setup_commands: []
head_start_ray_commands: []
worker_start_ray_commands: []
file_mounts: {}
cluster_synced_files: []
file_mounts_sync_continuously: false
rsync_exclude: []
rsync_filter: []
