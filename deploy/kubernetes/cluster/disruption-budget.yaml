# Drains of hosts take away one node at a time, so that the others keep their quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: consensusctl
  labels:
    app.kubernetes.io/name: consensusctl
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: consensusctl
