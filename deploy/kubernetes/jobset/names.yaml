# With namePrefix or nameSuffix, kustomize also changes these references.
nameReference:
  - kind: ServiceAccount
    fieldSpecs:
      - {kind: Secret, path: metadata/annotations/kubernetes.io\/service-account.name}
  - kind: Secret
    fieldSpecs:
      - kind: JobSet
        path: spec/replicatedJobs/template/spec/template/spec/initContainers/env/valueFrom/secretKeyRef/name
