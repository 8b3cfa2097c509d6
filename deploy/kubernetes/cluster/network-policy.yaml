# Only nodes, and pods with the label `consensusctl-client: "true"`, can reach the nodes. This needs a network plugin
# that enforces policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: consensusctl
  labels:
    app.kubernetes.io/name: consensusctl
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: consensusctl
  policyTypes:
    - Ingress
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: consensusctl
        - podSelector:
            matchLabels:
              consensusctl-client: "true"
      ports:
        - port: etcd
