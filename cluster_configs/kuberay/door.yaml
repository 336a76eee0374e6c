# Makes the door of an open run public. The second command prints the address for public.doors in open_run.yaml:
#
#   kubectl apply -f cluster_configs/kuberay/door.yaml
#   kubectl get service tessera-door
apiVersion: v1
kind: Service
metadata:
  name: tessera-door
spec:
  type: LoadBalancer
  # The door gives each address a fair share of its queue, so it has to see the strangers' own addresses.
  externalTrafficPolicy: Local
  selector:
    ray.io/cluster: tessera
    ray.io/node-type: head
  ports:
    - {name: door, port: 7480, targetPort: door}
