{{- $hasEtcd := eq .Values.backend "etcd" }}
{{- $runsEtcd := include "rendezvousd.runsEtcd" . }}
{{- $tls := .Values.tls.secret }}
{{- $members := list "etcd-0.etcd:2379" "etcd-1.etcd:2379" "etcd-2.etcd:2379" }}
{{- if and .Values.etcd.endpoints (not $hasEtcd) }}
  {{- fail "etcd.endpoints needs backend=etcd" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: rendezvousd
spec:
  {{- if $hasEtcd }}
  replicas: {{ .Values.replicas }}  # one leads, and another one takes over within seconds
  {{- else }}
  replicas: 1
  strategy: {type: Recreate}  # two daemons without a common backend would split the nodes of a job
  {{- end }}
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: rendezvousd
  template:
    metadata:
      labels: *labels
    spec:
      {{- include "rendezvousd.pod" .Values }}
      terminationGracePeriodSeconds: 10
      {{- include "rendezvousd.placement" .Values }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: *labels}
      containers:
        - name: rendezvousd
          image: {{ include "rendezvousd.image" . }}
          command:
            - rendezvousd
            - --listen=[$(POD_IP)]:29400  # a standby sends this address of the leader to the nodes
            - --http=[::]:8080  # kubectl port-forward connects to the pod's loopback
            - --backend={{ .Values.backend }}
            {{- if $hasEtcd }}
            - --etcd-endpoints={{ .Values.etcd.endpoints | default $members | join "," }}
            {{- end }}
            {{- if $runsEtcd }}
            - --etcd-ca=/etc/etcd/ca.crt
            - --etcd-cert=/etc/etcd/tls.crt
            - --etcd-key=/etc/etcd/tls.key
            {{- end }}
            {{- if $tls }}
            - --tls-cert=/etc/tls/tls.crt
            - --tls-key=/etc/tls/tls.key
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: RENDEZVOUSD_TOKEN_FILE, value: /etc/rendezvousd/tokens}
            # for rdzvctl in this pod
            {{- if $tls }}
            - {name: RENDEZVOUSD_ENDPOINT, value: "rendezvousd.{{ .Release.Namespace }}:29400"}
            - {name: RENDEZVOUSD_CLIENT_CA, value: /etc/tls/ca.crt}
            {{- else }}
            - {name: RENDEZVOUSD_ENDPOINT, value: "rendezvousd:29400"}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 29400}
            - {name: http, containerPort: 8080}
          livenessProbe:
            httpGet: {path: /healthz, port: http{{ if $tls }}, scheme: HTTPS{{ end }}}
            failureThreshold: 6  # a restart does no harm to jobs, but helps only a daemon that hangs
          readinessProbe:
            httpGet: {path: /readyz, port: http{{ if $tls }}, scheme: HTTPS{{ end }}}
            periodSeconds: 2
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tokens, mountPath: /etc/rendezvousd, readOnly: true}
            {{- if $runsEtcd }}
            - {name: etcd-tls, mountPath: /etc/etcd, readOnly: true}
            {{- end }}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/tls, readOnly: true}
            {{- end }}
      volumes:
        - name: tokens
          secret:
            secretName: {{ .Values.tokens.secret | default "rendezvousd-tokens" | quote }}
            defaultMode: 0440
        {{- if $runsEtcd }}
        - name: etcd-tls
          secret: {secretName: rendezvousd-etcd, defaultMode: 0440}
        {{- end }}
        {{- if $tls }}
        - name: tls
          secret: {secretName: {{ quote $tls }}, defaultMode: 0440}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: rendezvousd
  labels:
    app.kubernetes.io/name: rendezvousd
spec:
  clusterIP: None  # the name has the addresses of all daemons, and nodes find the one that leads
  publishNotReadyAddresses: true  # if none leads, the nodes print the reason
  selector:
    app.kubernetes.io/name: rendezvousd
  ports:
    - {name: grpc, port: 29400}
    - {name: http, port: 8080}
{{- if and $hasEtcd (gt (int .Values.replicas) 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rendezvousd
spec:
  minAvailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: rendezvousd
{{- end }}
---
# Only pods of this cluster reach the daemons. To allow fewer, name their namespaces.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: rendezvousd
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: rendezvousd
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector: {}
      ports:
        - {port: 29400}
        - {port: 8080}
    {{- if .Values.networkPolicy.allowHostNetwork }}
    - ports:  # no selector matches a pod with hostNetwork
        - {port: 29400}
    {{- end }}
