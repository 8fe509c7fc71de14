# Two daemons and three members of etcd, as the Helm chart makes them. See docs/clusters/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: rendezvousd
resources:
  - namespace.yaml
  - etcd.yaml  # leave it out if you have an etcd, and set --etcd-endpoints
  - rendezvousd.yaml
images:
  - name: rendezvousd
    newName: registry.example.com/rendezvousd
    newTag: 0.13.0
# The file `tokens` has your secrets. docs/clusters/kubernetes.md shows how to make it.
secretGenerator:
  - name: rendezvousd-tokens
    files: [tokens]
generatorOptions:
  disableNameSuffixHash: true  # the daemons read a changed file themselves, and need no restart
