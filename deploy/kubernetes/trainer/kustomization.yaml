# A runtime for Kubeflow Trainer v2, and a job that uses it. See docs/clusters/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - runtime.yaml   # for administrators, once for the whole cluster
  - trainjob.yaml
# components: [cluster-daemon]  # meet at the cluster's daemon, and not at the first pod
images:
  - name: training
    newName: registry.example.com/training
    newTag: latest
