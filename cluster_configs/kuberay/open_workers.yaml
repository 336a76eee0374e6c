# Turns the workers of cluster.yaml into those of open_3b.yaml. Strangers have to reach them, so their nodes need public addresses.
#
#   kubectl patch --local -f cluster_configs/kuberay/cluster.yaml --type json \
#     --patch-file cluster_configs/kuberay/open_workers.yaml -o yaml | kubectl apply -f -
- {op: add, path: /spec/workerGroupSpecs/0/template/spec/hostNetwork, value: true}
# With the node's own name server, they would never find the head's service.
- {op: add, path: /spec/workerGroupSpecs/0/template/spec/dnsPolicy, value: ClusterFirstWithHostNet}
- {op: add, path: /spec/workerGroupSpecs/0/replicas, value: 8}
- {op: add, path: /spec/workerGroupSpecs/0/minReplicas, value: 8}
- {op: add, path: /spec/workerGroupSpecs/0/maxReplicas, value: 8}
# Each has room for one card and two holders.
- op: add
  path: /spec/workerGroupSpecs/0/template/spec/containers/0/resources
  value:
    requests: {cpu: "10", memory: 56Gi, ephemeral-storage: 120Gi}
    limits: {memory: 56Gi, nvidia.com/gpu: "1"}
# A founder leaves between two rounds when its pod is deleted. Ray would not wait that long, so this comes before.
- {op: add, path: /spec/workerGroupSpecs/0/template/spec/terminationGracePeriodSeconds, value: 300}
- op: add
  path: /spec/workerGroupSpecs/0/template/spec/containers/0/lifecycle
  value:
    preStop:
      exec:
        command:
          - bash
          - -c
          - pkill -TERM -f '^ray::MeshActor'; while pgrep -f '^ray::MeshActor' >/dev/null; do sleep 1; done
