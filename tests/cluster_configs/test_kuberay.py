"""The manifests for Kubernetes: their fields, and what they have in common with each other and with the project."""

from __future__ import annotations

import re
import shlex
import subprocess
from functools import reduce
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml
from lightkube.models.batch_v1 import Job
from lightkube.models.core_v1 import Container, PersistentVolumeClaim, Service
from ray.autoscaler._private.kuberay.autoscaling_config import _get_ray_resources_from_group_spec

from actors.participant.mesh_actor import MeshActor
from orchestrator.cli.parser import argument_parser
from orchestrator.config.loading import load
from orchestrator.run.cluster import follow_job
from tests.cluster_configs import resources
from tests.cluster_configs.autoscaler import nodes_started_for
from tests.cluster_configs.files import CONFIGS, DOCKERFILE, PROJECT, RAY_VERSION, document

CLUSTER = resources.parse(document("kuberay/cluster.yaml"), resources.RayCluster)
JOB = resources.parse(document("kuberay/job.yaml"), resources.RayJob)
MONITOR = resources.parse(document("kuberay/podmonitor.yaml"), resources.PodMonitor)
HEAD, (WORKERS,) = CLUSTER.spec.head_group_spec, CLUSTER.spec.worker_group_specs
OWN_PROCESSES = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child")
"""Runs a command that sees no other processes of this machine."""


def containers() -> list[Container]:
    """Return the Ray containers of the head and of a worker."""
    pods = [group.template.spec for group in (HEAD, WORKERS)]
    return [container for pod in pods if pod is not None for container in pod.containers]


def test_all_pods_have_the_ray_version_of_the_image() -> None:
    assert CLUSTER.spec.ray_version == RAY_VERSION
    assert [container.image for container in containers()] == [
        f"tessera:ray{RAY_VERSION}-cpu",
        f"tessera:ray{RAY_VERSION}-gpu",
    ]


def test_the_job_and_the_metrics_belong_to_the_cluster() -> None:
    name = CLUSTER.metadata.name
    assert JOB.spec.cluster_selector == {"ray.io/cluster": name}
    assert MONITOR.spec.selector.matchLabels == {"ray.io/cluster": name}
    (endpoint,) = MONITOR.spec.pod_metrics_endpoints
    assert endpoint.authorization.credentials.name == name, "KubeRay names the token's Secret after the cluster"
    for container in containers():
        assert endpoint.port in [port.name for port in container.ports or ()]


def test_the_job_starts_a_run_with_a_config_that_is_in_the_image() -> None:
    program, *arguments = shlex.split(JOB.spec.entrypoint)
    assert program == "tessera"
    parsed = argument_parser().parse_args(arguments)
    (folder,) = (line.split()[1] for line in DOCKERFILE.splitlines() if line.startswith("WORKDIR"))
    config = PROJECT / Path(parsed.config).relative_to(folder)
    assert config.parent == CONFIGS / "runs"
    run = load(str(config), parsed.set)
    assert CLUSTER.spec.enable_in_tree_autoscaling and run.local.device == "cuda"
    assert WORKERS.max_replicas == run.layout.stages * run.layout.max_replicas, "one worker for each participant"


def test_a_pod_outlasts_the_notice_that_its_participant_gets():
    pod = WORKERS.template.spec
    (notice,) = (one.value for one in pod.containers[0].env if one.name == "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S")
    assert float(notice) < pod.terminationGracePeriodSeconds
    assert float(notice) == 15, "a spot node of GKE gives its pods no more"


def standard(name: str, kind: type):
    """Return a resource of Kubernetes itself, after checking that it has no unknown field."""
    resource = kind.from_dict(document(name), lazy=False)
    assert resource.to_dict() == document(name)
    return resource


def test_the_heads_keys_and_the_reports_are_on_a_volume() -> None:
    pod = HEAD.template.spec
    (head,) = pod.containers
    (volume,) = (volume for volume in pod.volumes if volume.persistentVolumeClaim)
    assert volume.persistentVolumeClaim.claimName == standard("kuberay/state.yaml", PersistentVolumeClaim).metadata.name
    (state,) = (variable.value for variable in head.env if variable.name == "XDG_STATE_HOME")
    mounted = {mount.mountPath for mount in head.volumeMounts if mount.name == volume.name}
    assert mounted == {state, "/home/ray/tessera"}


def test_every_pod_reads_the_buckets_key_from_a_file_that_kubernetes_renews() -> None:
    for pod in (HEAD.template.spec, WORKERS.template.spec):
        (container,) = pod.containers
        (volume,) = (volume for volume in pod.volumes if volume.secret)
        (mount,) = (mount for mount in container.volumeMounts if mount.name == volume.name)
        (path,) = (variable.value for variable in container.env if variable.name == "AWS_SHARED_CREDENTIALS_FILE")
        assert (path, mount.subPath, volume.secret.optional) == (f"{mount.mountPath}/credentials", None, True)


def test_an_open_run_is_submitted_again_with_the_same_id_and_its_door_is_public() -> None:
    job = standard("kuberay/open_run.yaml", Job).spec
    (submitter,) = job.template.spec.containers
    assert job.backoffLimit > 100 and f"//{CLUSTER.metadata.name}-head-svc:" in " ".join(submitter.command)
    parsed = argument_parser().parse_args(submitter.args[1:])
    config = load(str(CONFIGS / "runs" / Path(parsed.config).name), parsed.set)
    assert config.run_id and config.checkpoint.resume == config.checkpoint.url
    assert config.ray.gpus_per_shard == 1 and config.ray.placement_timeout_s >= 1800
    assert follow_job.__name__ in submitter.command
    door = standard("kuberay/door.yaml", Service).spec
    (port,) = door.ports
    (target,) = (own.containerPort for own in containers()[0].ports if own.name == port.targetPort)
    assert door.selector["ray.io/cluster"] == CLUSTER.metadata.name
    assert config.public.listen.endswith(f":{target}") and config.public.doors[0].endswith(f":{port.port}")


def patched(patch):
    cluster = yaml.safe_load((CONFIGS / "kuberay/cluster.yaml").read_text())
    for change in yaml.safe_load((CONFIGS / "kuberay" / patch).read_text()):
        *parents, name = change["path"].split("/")[1:]
        reduce(lambda node, key: node[int(key) if key.isdigit() else key], parents, cluster)[name] = change["value"]
    return cluster


def open_workers():
    (workers,) = resources.parse(patched("open_workers.yaml"), resources.RayCluster).spec.worker_group_specs
    return workers


@pytest.mark.parametrize(("gpu", "nodes"), [("L4", {"gpu": 1}), ("H100", {})])
def test_workers_with_a_declared_type_of_gpu_are_started_for_it(gpu, nodes):
    cluster = patched("gpu_type.yaml")
    (workers,) = resources.parse(cluster, resources.RayCluster).spec.worker_group_specs
    assert list(workers.template.spec.nodeSelector.values()) == ["nvidia-l4"]
    declared = _get_ray_resources_from_group_spec(cluster["spec"]["workerGroupSpecs"][0], is_head=False)
    assert nodes_started_for(gpu, {"gpu": {"resources": declared, "max_workers": workers.max_replicas}}) == nodes


def test_a_pod_of_an_open_run_ends_after_its_participants_have_left(tmp_path: Path) -> None:
    """The command runs among processes of its own. One has the title that Ray gives to a participant's process."""
    (worker,) = open_workers().template.spec.containers
    command = shlex.join(worker.lifecycle.preStop.exec.command)
    title = f"ray::{MeshActor.__ray_metadata__.class_name}.poll"
    script = f"""
        (exec -a {title} bash -c 'trap "echo left; exit" TERM; touch listens; sleep infinity & wait') &
        until [ -e listens ]; do :; done
        {command}
        echo ended
    """
    done = subprocess.run([*OWN_PROCESSES, "bash", "-c", script], cwd=tmp_path, capture_output=True, text=True)
    if done.returncode and "unshare" in done.stderr:
        pytest.skip(done.stderr.strip())
    assert done.stdout.split() == ["left", "ended"], done.stderr


def test_the_workers_of_an_open_run_find_their_head_and_keep_their_snapshots():
    workers = open_workers()
    pod = workers.template.spec
    assert (pod.hostNetwork, pod.dnsPolicy) == (True, "ClusterFirstWithHostNet")
    assert workers.replicas == load(str(CONFIGS / "runs/open_3b.yaml")).layout.stages
    (worker,) = pod.containers
    (state,) = (variable.value for variable in worker.env if variable.name == "XDG_STATE_HOME")
    (mount,) = (mount for mount in worker.volumeMounts if mount.mountPath == state)
    (volume,) = (volume for volume in pod.volumes if volume.name == mount.name)
    assert volume.emptyDir is None, "a participant cannot see that limit, and would be evicted for passing it"
    assert volume.ephemeral.volumeClaimTemplate.spec.resources.requests["storage"]


@pytest.mark.parametrize(("end", "code"), [("SUCCEEDED", 0), ("STOPPED", 0), ("FAILED", 1), (ConnectionError(), 1)])
def test_a_job_whose_log_breaks_off_is_followed_to_its_end(end, code):
    show_log = Mock()
    status = Mock(side_effect=["RUNNING", ConnectionError(), "RUNNING", *[end] * follow_job.MOST_SILENT])
    assert (follow_job.follow(status, show_log, 0.0), show_log.call_count) == (code, 2)


def test_no_workflow_uses_githubs_actions_for_node_20():
    first = {"checkout": 5, "setup-python": 6, "configure-pages": 6, "upload-pages-artifact": 5, "deploy-pages": 5}
    text = "".join(path.read_text() for path in (PROJECT / ".github/workflows").iterdir())
    assert all(int(version) >= first[name] for name, version in re.findall(r"uses: actions/(\S+)@v(\d+)", text))
