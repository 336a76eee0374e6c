# A Ray cluster for Tessera on Google Cloud: a small head, and a spot instance with one GPU for each participant.
#
#   gcloud auth application-default login
#   ray up cluster_configs/ray-up/gcp.yaml        # in the project's folder
#   ray dashboard cluster_configs/ray-up/gcp.yaml # then jobs can be submitted to http://127.0.0.1:8265
#   ray down cluster_configs/ray-up/gcp.yaml
#
# Give runs these settings:
#   mesh.preemption_notice=gcp                          participants leave when Google takes an instance back
#   ray.gpus_per_shard=1 ray.placement_timeout_s=900    they wait for workers that are still starting
cluster_name: tessera
max_workers: 4

provider:
  type: gcp
  region: us-central1
  availability_zone: us-central1-a
  project_id: my-project # the id of your project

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
      machineType: n2-standard-4
      disks: &disk
        - boot: true
          autoDelete: true
          type: PERSISTENT
          initializeParams:
            diskSizeGb: 200
            # It has Docker and the NVIDIA driver; torch needs 580 or newer. For the names of newer images:
            # gcloud compute images list --project deeplearning-platform-release --no-standard-images
            sourceImage: projects/deeplearning-platform-release/global/images/family/common-cu129-ubuntu-2204-nvidia-580
  gpu:
    resources: {CPU: 4, GPU: 1}
    # One for each participant: layout.stages x layout.replicas. Workers that are added later do not join a run.
    min_workers: 4
    max_workers: 4
    node_config:
      machineType: g2-standard-4 # has one L4
      disks: *disk
      scheduling: {provisioningModel: SPOT, onHostMaintenance: TERMINATE, automaticRestart: false}

head_node_type: head

# Jobs bring Tessera with them (`ray job submit --working-dir .`), so nodes need only what it depends on.
file_mounts:
  /home/ray/pyproject.toml: pyproject.toml
setup_commands:
  - pip install uv && uv pip install --system --requirements /home/ray/pyproject.toml gcsfs
