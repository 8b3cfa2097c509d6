# Gives each pod a DNS name, such as consensusctl-1.consensusctl.default.svc.cluster.local. Nodes find each other by it.
apiVersion: v1
kind: Service
metadata:
  name: consensusctl
  labels:
    app.kubernetes.io/name: consensusctl
spec:
  clusterIP: None
  # Nodes become ready only once they have found each other.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: consensusctl
  ports:
    - name: etcd
      port: 5001
      targetPort: etcd
---
# One address for clients, which leads to nodes that can reach a quorum. The nodes' certificates are valid for it if they were
# issued with `consensusctl keys certify --config cluster.toml --host consensusctl-client`.
apiVersion: v1
kind: Service
metadata:
  name: consensusctl-client
  labels:
    app.kubernetes.io/name: consensusctl
spec:
  selector:
    app.kubernetes.io/name: consensusctl
  ports:
    - name: etcd
      port: 5001
      targetPort: etcd
