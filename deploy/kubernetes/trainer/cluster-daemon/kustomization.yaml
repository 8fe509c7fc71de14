# The nodes meet at the cluster's daemon, with the token in the Secret rendezvousd-tokens of their namespace.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: ClusterTrainingRuntime}
    # If you add variables to the manifest, put them behind PET_RDZV_CONF. Otherwise these two tests fail.
    patch: |
      - op: test
        path: /spec/template/spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/5/name
        value: RENDEZVOUSD_TOKEN
      - op: test
        path: /spec/template/spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/6/name
        value: PET_RDZV_CONF
      - op: remove
        path: /spec/template/spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/5
      - op: remove  # NAMESPACE_SECRET
        path: /spec/template/spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/4
      # If the JobSet is deleted and created again, its new pods do not join the old ones.
      - op: replace
        path: /spec/template/spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/4/value
        value: submission=$(JOBSET_UID),join_timeout=3600
      - op: add
        path: &variables /spec/template/spec/replicatedJobs/0/template/spec/template/spec/containers/0/env/-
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
      - op: add
        path: *variables
        value: {name: RENDEZVOUSD_TOKEN_FILE, value: /etc/rendezvousd/tokens}
      - op: add
        path: /spec/template/spec/replicatedJobs/0/template/spec/template/spec/containers/0/volumeMounts/-
        value: {name: tokens, mountPath: /etc/rendezvousd, readOnly: true}
      - op: add
        path: /spec/template/spec/replicatedJobs/0/template/spec/template/spec/volumes/-
        value: {name: tokens, secret: {secretName: rendezvousd-tokens}}
