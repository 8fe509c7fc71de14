# Kustomize cannot make a random value, but Kubernetes fills this Secret with one. The account has no role.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: train-token
---
apiVersion: v1
kind: Secret
metadata:
  name: train-token
  annotations:
    kubernetes.io/service-account.name: train-token
type: kubernetes.io/service-account-token
