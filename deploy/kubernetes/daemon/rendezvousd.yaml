# Written by `.ci/run manifests` from deploy/helm/rendezvousd.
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
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: rendezvousd
spec:
  replicas: 2  # one leads, and another one takes over within seconds
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: rendezvousd
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532  # to use the volumes
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 10
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: *labels}
      containers:
        - name: rendezvousd
          image: "rendezvousd"
          command:
            - rendezvousd
            - --listen=[$(POD_IP)]:29400  # a standby sends this address of the leader to the nodes
            - --http=[::]:8080  # kubectl port-forward connects to the pod's loopback
            - --backend=etcd
            - --etcd-endpoints=etcd-0.etcd:2379,etcd-1.etcd:2379,etcd-2.etcd:2379
            - --etcd-ca=/etc/etcd/ca.crt
            - --etcd-cert=/etc/etcd/tls.crt
            - --etcd-key=/etc/etcd/tls.key
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: RENDEZVOUSD_TOKEN_FILE, value: /etc/rendezvousd/tokens}
            # for rdzvctl in this pod
            - {name: RENDEZVOUSD_ENDPOINT, value: "rendezvousd:29400"}
          ports:
            - {name: grpc, containerPort: 29400}
            - {name: http, containerPort: 8080}
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            failureThreshold: 6  # a restart does no harm to jobs, but helps only a daemon that hangs
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 250m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tokens, mountPath: /etc/rendezvousd, readOnly: true}
            - {name: etcd-tls, mountPath: /etc/etcd, readOnly: true}
      volumes:
        - name: tokens
          secret:
            secretName: "rendezvousd-tokens"
            defaultMode: 0440
        - name: etcd-tls
          secret: {secretName: rendezvousd-etcd, defaultMode: 0440}
