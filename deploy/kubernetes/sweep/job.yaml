apiVersion: batch/v1
kind: Job
metadata:
  name: consensusctl-sweep
spec:
  completionMode: Indexed
  # The number of shards: the same as in `--shard` below.
  completions: 50
  parallelism: 10
  # A shard is repeated if its machine fails, but not if it has a verdict: that would be the same again.
  backoffLimitPerIndex: 3
  podFailurePolicy:
    rules:
      - action: FailIndex
        onExitCodes:
          operator: In
          values: [2, 3, 4]
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: sim
          image: consensusctl
          args: [sim, --protocol=raft, --seeds=100000, --shard=$(SHARD)/50, --jobs=2]
          env:
            - name: SHARD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
          resources:
            requests:
              cpu: "2"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
