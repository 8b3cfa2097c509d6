# A sweep of the simulator on many machines; see docs/internals/simulator.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - job.yaml
images:
  # Build the image with deploy/container/Containerfile, and name your registry here.
  - name: consensusctl
    newName: registry.example.com/consensusctl
    newTag: 0.3.0
