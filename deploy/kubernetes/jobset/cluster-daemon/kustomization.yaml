# The nodes meet at the cluster's daemon, with the token in the Secret rendezvousd-tokens of their namespace.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {name: train-token}
    patch: |
      $patch: delete
      kind: Any
      metadata: {name: any}
  - target: {kind: JobSet}
    # If you add to a list of the manifest, add at its end. Otherwise these tests fail.
    patch: |
      - op: test
        path: /spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/8/name
        value: PET_RDZV_CONF
      - op: test
        path: /spec/replicatedJobs/0/template/spec/template/spec/volumes/0/name
        value: tokens
      - op: test
        path: /spec/replicatedJobs/0/template/spec/template/spec/initContainers/0/name
        value: token
      - op: remove
        path: /spec/replicatedJobs/0/template/spec/template/spec/initContainers/0
      - op: replace
        path: /spec/replicatedJobs/0/template/spec/template/spec/volumes/0
        value: {name: tokens, secret: {secretName: rendezvousd-tokens}}
      # If the JobSet is deleted and created again, its new pods do not join the old ones.
      - op: replace
        path: /spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/8/value
        value: submission=$(JOBSET_UID),join_timeout=3600
      - op: add
        path: /spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/8
        value:
          name: JOBSET_UID
          valueFrom: {fieldRef: {fieldPath: "metadata.annotations['jobset.sigs.k8s.io/jobset-uid']"}}
      - op: add
        path: &variables /spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/-
        value: {name: PET_RDZV_ENDPOINT, value: "rendezvousd.rendezvousd:29400"}
      - op: add
        path: *variables
        value: {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
      - op: add
        path: *variables
        value:
          name: JOBSET_NAME
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}}
      - op: add
        path: *variables
        value: {name: PET_RDZV_ID, value: $(POD_NAMESPACE)/$(JOBSET_NAME)}
