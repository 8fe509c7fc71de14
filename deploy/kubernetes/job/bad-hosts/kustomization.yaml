# Keep the pods of this namespace's training Jobs off a bad host for a day. See docs/clusters/bad-hosts.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - rights.yaml
patches:
  - path: job.yaml
configMapGenerator:
  - name: mark-host
    files: [mark_host.py]
