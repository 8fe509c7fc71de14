{{- if include "rendezvousd.runsEtcd" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
spec:
  serviceName: etcd
  replicas: 3
  podManagementPolicy: Parallel  # a member is ready only when most of them run
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: etcd
  template:
    metadata:
      labels: *labels
    spec:
      {{- include "rendezvousd.pod" .Values }}
      {{- include "rendezvousd.placement" .Values.etcd }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: *labels}
      containers:
        - name: etcd
          image: {{ quote .Values.etcd.image }}
          command:
            - etcd
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://$(POD_NAME).etcd:2379
            - --client-cert-auth
            - --trusted-ca-file=/etc/etcd/ca.crt
            - --cert-file=/etc/etcd/tls.crt
            - --key-file=/etc/etcd/tls.key
            - --listen-peer-urls=https://0.0.0.0:2382
            - --initial-advertise-peer-urls=https://$(POD_NAME).etcd:2382
            - --initial-cluster=etcd-0=https://etcd-0.etcd:2382,etcd-1=https://etcd-1.etcd:2382,etcd-2=https://etcd-2.etcd:2382
            - --peer-client-cert-auth
            - --peer-trusted-ca-file=/etc/etcd/ca.crt
            - --peer-cert-file=/etc/etcd/tls.crt
            - --peer-key-file=/etc/etcd/tls.key
            - --listen-metrics-urls=http://0.0.0.0:2381  # the kubelet has no certificate; no keys are served here
            - --auto-compaction-mode=revision
            - --auto-compaction-retention=1000
          env: &env
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: client, containerPort: 2379}
            - {name: metrics, containerPort: 2381}
            - {name: peer-tls, containerPort: 2382}
          readinessProbe:
            httpGet: {path: /health, port: metrics}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: data, mountPath: /var/lib/etcd}
            - {name: etcd-tls, mountPath: /etc/etcd, readOnly: true}
        - name: peers-to-tls
          image: {{ include "rendezvousd.image" . }}
          command:
            - python
            - -c
            - |
              {{- .Files.Get "files/peers_to_tls.py" | trim | nindent 14 }}
            - https://$(POD_NAME).etcd:2382
            - https://$(POD_NAME).etcd:2379
            - /etc/etcd
            - /var/lib/etcd/peers-use-tls
          env: *env
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          securityContext: *restricted
          volumeMounts: *mounts
      volumes:
        - name: etcd-tls
          secret: {secretName: rendezvousd-etcd, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.etcd.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.etcd.storage }}}
---
apiVersion: v1
kind: Service
metadata:
  name: etcd
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # the members must find each other before they are ready
  selector:
    app.kubernetes.io/name: etcd
  ports:
    - {name: client, port: 2379}
    - {name: peer-tls, port: 2382}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: etcd
spec:
  minAvailable: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: etcd
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: etcd
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: etcd
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: rendezvousd
      ports:
        - {port: 2379}
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: etcd
      ports:
        - {port: 2380}  # peers-to-tls
        - {port: 2382}
{{- end }}
