# A training job that needs nothing else: its first node hosts the daemon. See docs/clusters/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - secret.yaml
  - jobset.yaml
configurations: [names.yaml]
# components: [cluster-daemon]  # meet at the cluster's daemon, and not at the first pod
images:
  - name: training
    newName: registry.example.com/training
    newTag: latest
