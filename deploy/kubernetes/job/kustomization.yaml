# A training job whose nodes meet at the daemons of ../daemon. See docs/clusters/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - job.yaml
# components: [bad-hosts]  # keeps the next pod off a bad host: docs/clusters/bad-hosts.md
images:
  - name: training
    newName: registry.example.com/training
    newTag: latest
# The file `tokens` has the token of this namespace. docs/clusters/kubernetes.md shows how to make it.
secretGenerator:
  - name: rendezvousd-tokens
    files: [tokens]
generatorOptions:
  disableNameSuffixHash: true  # the launchers read a changed file themselves
