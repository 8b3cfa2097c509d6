# Creates a cluster: lets nodes create their data. Apply ../cluster as soon as all nodes are ready. As long as this one is in
# force, a node that has lost both volumes joins as if it were new, although it has forgotten what it promised to the others.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../cluster
patches:
  - target:
      kind: StatefulSet
      name: consensusctl
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: --create
