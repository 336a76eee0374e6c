# A training run on the cluster of cluster.yaml. Then its log, and its report and its model, which are on the head's volume:
#
#   kubectl apply -f cluster_configs/kuberay/job.yaml
#   kubectl logs --follow job/tessera-run
#   kubectl get pods --selector ray.io/node-type=head
#   kubectl cp HEAD_POD:/home/ray/tessera results
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: tessera-run
spec:
  clusterSelector:
    ray.io/cluster: tessera
  # Settings follow the config. With local.device=cuda, the run waits for the GPUs that the autoscaler starts.
  # If the head is lost, delete this job and apply it again. It continues from the newest checkpoint.
  entrypoint: >-
    tessera train --config /home/ray/project/cluster_configs/runs/cluster.yaml local.device=cuda
