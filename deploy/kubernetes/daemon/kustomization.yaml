# Two daemons and three members of etcd, as the Helm chart makes them. See docs/clusters/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: rendezvousd
resources:
  - namespace.yaml
  - etcd.yaml  # leave it out if you have an etcd, and change the daemons' --etcd-* options and volume
  - rendezvousd.yaml
images:
  - name: rendezvousd
    newName: registry.example.com/rendezvousd
    newTag: 0.14.0
# These files have your secrets. docs/clusters/kubernetes.md shows how to make them.
secretGenerator:
  - name: rendezvousd-tokens
    files: [tokens]
  - name: rendezvousd-etcd
    files: [ca.crt=etcd.crt, tls.crt=etcd.crt, tls.key=etcd.key]
generatorOptions:
  disableNameSuffixHash: true  # the daemons read a changed file themselves, and need no restart
