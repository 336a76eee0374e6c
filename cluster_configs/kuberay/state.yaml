# The volume of the head in cluster.yaml. Apply it first, and back it up:
#
#   kubectl apply -f cluster_configs/kuberay/state.yaml
#
# It has the reports, the models, and the lab's state: the owner's key, the trustee's key that opens sealed checkpoints, and the
# queue and bans of an open run. Without it, a replaced head pod would take all of these with it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: tessera-state
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 50Gi}
