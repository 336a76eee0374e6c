"""The Kubernetes resources that the project uses, as types: an unknown field or a wrong type is an error.

Pods have the types of the Kubernetes API. The others list the fields that the project sets, after the API references of
KubeRay 1.6 and of the Prometheus operator, as no package has their schemas.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec
from lightkube.models.core_v1 import PodTemplateSpec, SecretKeySelector
from lightkube.models.meta_v1 import LabelSelector, ObjectMeta


class Fields(msgspec.Struct, rename="camel", omit_defaults=True, forbid_unknown_fields=True):
    """Fields of a resource; those without a default are required."""


class AuthOptions(Fields):
    mode: Literal["token", "disabled"]


class HeadGroup(Fields):
    ray_start_params: dict[str, str]
    template: PodTemplateSpec


class WorkerGroup(Fields):
    group_name: str
    replicas: int
    min_replicas: int
    max_replicas: int
    ray_start_params: dict[str, str]
    template: PodTemplateSpec


class RayClusterSpec(Fields):
    ray_version: str
    auth_options: AuthOptions
    head_group_spec: HeadGroup
    worker_group_specs: list[WorkerGroup]
    enable_in_tree_autoscaling: bool


class RayCluster(Fields):
    api_version: Literal["ray.io/v1"]
    kind: Literal["RayCluster"]
    metadata: ObjectMeta
    spec: RayClusterSpec


class RayJobSpec(Fields):
    cluster_selector: dict[Literal["ray.io/cluster"], str]
    entrypoint: str


class RayJob(Fields):
    api_version: Literal["ray.io/v1"]
    kind: Literal["RayJob"]
    metadata: ObjectMeta
    spec: RayJobSpec


class Authorization(Fields):
    credentials: SecretKeySelector


class MetricsEndpoint(Fields):
    port: str
    interval: str
    authorization: Authorization


class PodMonitorSpec(Fields):
    selector: LabelSelector
    pod_metrics_endpoints: list[MetricsEndpoint]


class PodMonitor(Fields):
    api_version: Literal["monitoring.coreos.com/v1"]
    kind: Literal["PodMonitor"]
    metadata: ObjectMeta
    spec: PodMonitorSpec


def parse[Resource: Fields](document: Any, kind: type[Resource]) -> Resource:
    """Return a resource. Raises msgspec.ValidationError, or AssertionError if a field of a pod is unknown."""
    resource = msgspec.convert(document, kind)
    assert msgspec.to_builtins(resource) == document, "a field is unknown, or has its default"
    return resource
