apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  template:
    spec:
      serviceAccountName: mark-host
      # The template of a running Job cannot be changed. So it avoids a label, and a tiny pod carries that to the host.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {rendezvousd/bad-host: "true"}
      # A sidecar is stopped after the launcher has ended, and before the pod is replaced.
      initContainers:
        - name: mark-host
          image: training
          restartPolicy: Always
          command: [python3, /mark-host/mark_host.py, /bad-hosts/hosts, /account]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          resources:
            limits: {cpu: 100m, memory: 64Mi}
          volumeMounts:
            - {name: bad-hosts, mountPath: /bad-hosts, readOnly: true}
            - {name: mark-host, mountPath: /mark-host, readOnly: true}
            - {name: account, mountPath: /account, readOnly: true}
      containers:
        - name: node
          env:
            - {name: PET_BAD_HOSTS_FILE, value: /bad-hosts/hosts}
          volumeMounts:
            - {name: bad-hosts, mountPath: /bad-hosts}
      volumes:
        - name: bad-hosts
          emptyDir: {medium: Memory}
        - name: mark-host
          configMap: {name: mark-host}
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
