# One learner as a Kubernetes Job. If its pod is evicted, it sends its remaining work and comes back elsewhere.
# When the run is over, the Job completes.
#
#   kubectl create secret generic atoll-invite --from-file=run.invite
#   kubectl apply -f learner.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: site-a
spec:
  backoffLimit: 1000  # every eviction counts as a failure
  template:
    spec:
      restartPolicy: Never  # the Job starts a new pod instead
      terminationGracePeriodSeconds: 30  # a learner needs up to 25 s to leave (--leave-s)
      containers:
        - name: learner
          image: atoll  # built from Atoll's Dockerfile, and pushed to your registry
          # A learner that is told to stop exits with 0, and Kubernetes would take that for "finished".
          command: [sh, -c, '"$@" & p=$!; trap "kill $p; wait $p; exit 75" TERM; wait $p', sh]
          args: [atoll, learner, --name, site-a, --invite, /invite/run.invite]
          workingDir: /scratch  # the optimizer's state is saved here
          volumeMounts:
            - {name: invite, mountPath: /invite}
            - {name: scratch, mountPath: /scratch}
      volumes:
        - {name: invite, secret: {secretName: atoll-invite}}
        - {name: scratch, emptyDir: {}}  # with a PersistentVolumeClaim, that state survives an eviction
