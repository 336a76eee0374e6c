# An open run on the cluster of cluster.yaml and open_workers.yaml. It is submitted again whenever its driver fails:
#
#   kubectl apply -f cluster_configs/kuberay/open_run.yaml
#   kubectl logs --follow job/tessera-open-run
#
# If the participants still live, the new driver attaches to them. If KubeRay has replaced the head, it resumes from the
# last checkpoint. A run that finishes, or that `tessera stop` ends, completes the Job.
# The Job hears of a stop only while it follows the driver. If its last pod has failed, delete it before you stop the run.
#
# This is a Job, because a RayJob can only be retried by deleting its cluster, and with it every founder.
apiVersion: batch/v1
kind: Job
metadata:
  name: tessera-open-run
spec:
  backoffLimit: 1000
  template:
    spec:
      restartPolicy: Never
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: submit
          image: tessera:ray2.61.0-cpu
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          env:
            - {name: RAY_AUTH_MODE, value: token}
            - name: RAY_AUTH_TOKEN
              valueFrom:
                secretKeyRef: {name: tessera, key: auth_token}
          # `ray job submit` alone would report success when its log breaks off.
          command: [python, -m, orchestrator.run.cluster.follow_job, --address, "http://tessera-head-svc:8265", --]
          # Put in your buckets and the address of door.yaml, and the settings that `tessera plan` prints.
          args:
            - tessera
            - train
            - --config
            - /home/ray/project/cluster_configs/runs/open_3b.yaml
            - data.source=s3://lab-public/web
            - model.vocab_size=0
            - checkpoint.url=s3://lab/model
            - checkpoint.resume=s3://lab/model
            - ray.gpus_per_shard=1 # or it would start without the workers that are not back yet
            - ray.placement_timeout_s=3600
            - telemetry.output=/home/ray/tessera
            - public.page=s3://lab-public/page
            - public.doors=[door.lab.example:7480]
