# A Ray cluster for Tessera on Kubernetes: a head, and as many workers with one GPU as its runs ask for.
#
#   kubectl apply -f cluster_configs/kuberay/state.yaml -f cluster_configs/kuberay/cluster.yaml
#
# It needs the KubeRay operator 1.6 or newer, and the image of ../Dockerfile, under a name that the cluster can pull.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: tessera
spec:
  rayVersion: 2.61.0
  enableInTreeAutoscaling: true
  authOptions:
    mode: token # the operator makes the token and keeps it in the Secret `tessera`
  headGroupSpec:
    rayStartParams:
      num-cpus: "0" # the head only coordinates: no participant runs on it
    template:
      metadata:
        annotations:
          # The cluster ends with its head.
          cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
      spec:
        securityContext: &not-root
          runAsNonRoot: true
          runAsUser: 1000
          runAsGroup: 100
          fsGroup: 100
          fsGroupChangePolicy: OnRootMismatch # otherwise each mount would open the keys to the group
          seccompProfile:
            type: RuntimeDefault
        containers:
          - name: ray-head
            image: tessera:ray2.61.0-cpu
            env:
              - {name: XDG_STATE_HOME, value: /home/ray/state}
              - &key-file {name: AWS_SHARED_CREDENTIALS_FILE, value: /etc/tessera-bucket-key/credentials}
            volumeMounts: # keys, reports and models outlive the pod
              - {name: state, mountPath: /home/ray/state, subPath: state}
              - {name: state, mountPath: /home/ray/tessera, subPath: reports}
              # Without subPath, so that a renewed key reaches the running pods.
              - &key-mount {name: bucket-key, mountPath: /etc/tessera-bucket-key, readOnly: true}
            envFrom: &bucket # the service of checkpoint.url; see docs/howto/kubernetes.md
              - secretRef: {name: tessera-bucket, optional: true}
            securityContext: &no-privileges
              allowPrivilegeEscalation: false
              capabilities:
                drop: [ALL]
            ports:
              - {name: gcs-server, containerPort: 6379}
              - {name: dashboard, containerPort: 8265}
              - {name: client, containerPort: 10001}
              - {name: door, containerPort: 7480} # of an open run; see door.yaml
              - {name: metrics, containerPort: 8080}
            resources:
              requests: {cpu: "2", memory: 8Gi}
              limits: {memory: 8Gi}
        volumes:
          - name: state
            persistentVolumeClaim: {claimName: tessera-state}
          - &key-volume {name: bucket-key, secret: {secretName: tessera-bucket-key, optional: true}}
  workerGroupSpecs:
    - groupName: gpu
      # A run asks for one for each participant, up to layout.stages x layout.max_replicas.
      replicas: 0
      minReplicas: 0
      maxReplicas: 8
      rayStartParams: {} # for ray.accelerator_type, see gpu_type.yaml
      template:
        spec:
          securityContext: *not-root
          terminationGracePeriodSeconds: 40
          tolerations: # workers may run on spot nodes; the head must not
            - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
            - {key: cloud.google.com/gke-spot, operator: Exists, effect: NoSchedule}
            - {key: kubernetes.azure.com/scalesetpriority, operator: Exists, effect: NoSchedule}
          volumes:
            - *key-volume
            # It outlives a restart of the container, and goes with the pod. An emptyDir would show the free room of
            # the whole node, and Kubernetes would evict the pod when its snapshots pass the limit.
            - name: snapshots
              ephemeral:
                volumeClaimTemplate:
                  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 200Gi}}}
          containers:
            - name: ray-worker
              image: tessera:ray2.61.0-gpu
              env:
                - *key-file
                - {name: XDG_STATE_HOME, value: /home/ray/state}
                # The notice that a participant gets at SIGTERM. Spot nodes of GKE give no more than this.
                # If yours do, raise it, and keep the grace period above it.
                - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "15"}
              envFrom: *bucket
              volumeMounts: [*key-mount, {name: snapshots, mountPath: /home/ray/state}]
              securityContext: *no-privileges
              ports:
                - {name: metrics, containerPort: 8080}
              resources:
                requests: {cpu: "4", memory: 24Gi, ephemeral-storage: 60Gi}
                limits: {memory: 24Gi, nvidia.com/gpu: "1"}
