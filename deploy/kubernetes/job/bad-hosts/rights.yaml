# The right to create pods is wide. Only the sidecar gets this account's token.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: mark-host
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: mark-host
rules:
  - {apiGroups: [""], resources: [pods], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: mark-host
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: mark-host}
subjects:
  - {kind: ServiceAccount, name: mark-host}
