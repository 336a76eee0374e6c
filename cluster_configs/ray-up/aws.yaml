# A Ray cluster for Tessera on AWS: a small head, and a spot instance with one GPU for each participant.
#
#   ray up cluster_configs/ray-up/aws.yaml        # in the project's folder, with AWS credentials and boto3 installed
#   ray dashboard cluster_configs/ray-up/aws.yaml # then jobs can be submitted to http://127.0.0.1:8265
#   ray down cluster_configs/ray-up/aws.yaml
#
# Give runs these settings:
#   mesh.preemption_notice=aws                          participants leave when AWS takes an instance back
#   ray.gpus_per_shard=1 ray.placement_timeout_s=900    they wait for workers that are still starting
cluster_name: tessera
max_workers: 4

provider:
  type: aws
  region: us-west-2

auth:
  ssh_user: ubuntu

docker:
  image: rayproject/ray:2.61.0-py312-gpu
  container_name: tessera
  # When memory runs out, Ray would kill a participant's control process first. The kernel kills a shard, which is rebuilt.
  run_options: [--env=RAY_memory_monitor_refresh_ms=0, --env=RAY_worker_oom_score_adjustment=0]

available_node_types:
  head:
    resources: {CPU: 0}
    node_config:
      InstanceType: m7i.xlarge
      BlockDeviceMappings: &disk
        - DeviceName: /dev/sda1
          Ebs: {VolumeSize: 200, VolumeType: gp3}
  gpu:
    resources: {CPU: 4, GPU: 1}
    # One for each participant: layout.stages x layout.replicas. Workers that are added later do not join a run.
    min_workers: 4
    max_workers: 4
    node_config:
      InstanceType: g6.xlarge
      BlockDeviceMappings: *disk
      InstanceMarketOptions: {MarketType: spot}

head_node_type: head

# Jobs bring Tessera with them (`ray job submit --working-dir .`), so nodes need only what it depends on.
file_mounts:
  /home/ray/pyproject.toml: pyproject.toml
setup_commands:
  - pip install uv && uv pip install --system --requirements /home/ray/pyproject.toml --extra s3
