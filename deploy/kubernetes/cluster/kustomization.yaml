# A cluster whose nodes have their data. Start a new cluster with ../first-start; docs/how-to/deployment.md shows all
# commands.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - services.yaml
  - statefulset.yaml
  - disruption-budget.yaml
  - network-policy.yaml
images:
  # Build the image with deploy/container/Containerfile, and name your registry here.
  - name: consensusctl
    newName: registry.example.com/consensusctl
    newTag: 0.3.0
