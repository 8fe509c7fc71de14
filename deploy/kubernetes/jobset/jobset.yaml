apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train
spec:
  network:
    enableDNSHostnames: true
    publishNotReadyAddresses: true  # the nodes must find the first one before it is ready
  coordinator: {replicatedJob: node}  # its first pod; PET_MASTER_ADDR has its name
  replicatedJobs:
    - name: node
      template:
        spec:
          completionMode: Indexed
          completions: 2   # nodes; also PET_NNODES
          parallelism: 2
          # Failures and their back-off count for each node, because a job that fails has one failed pod for each.
          backoffLimitPerIndex: 3
          maxFailedIndexes: 0
          # A pod succeeds when the training has. A missing pod must not run it again.
          successPolicy:
            rules:
              - succeededCount: 1
          # The exit codes of rdzvrun decide whether a pod is replaced: docs/reference/rdzvrun.md
          podFailurePolicy:
            rules:
              - action: Ignore  # its host was drained, preempted or lost: replace the pod
                onPodConditions:
                  - {type: DisruptionTarget, status: "True"}
              - action: Ignore  # 93: the node was drained and has saved its state
                onExitCodes: {containerName: node, operator: In, values: [93]}
              - action: FailJob  # 2: wrong options. 92, 94: another try would fail too
                onExitCodes: {containerName: node, operator: In, values: [2, 92, 94]}
          template:
            spec:
              restartPolicy: Never  # failed pods are replaced, so that the rules above see their exit codes
              automountServiceAccountToken: false
              # When the pod is deleted, its workers may save their state first. That needs over 30 s, and no preStop hook.
              terminationGracePeriodSeconds: 330
              # The Secret also identifies its account to the API server, so the nodes get only a digest of it.
              initContainers:
                - name: token
                  image: training
                  command: [sh, -c, 'echo "$SECRET $JOBSET_UID" | sha256sum | head -c 64 >/etc/rendezvousd/tokens']
                  env:
                    - name: SECRET
                      valueFrom: {secretKeyRef: {name: train-token, key: token}}
                    - name: JOBSET_UID  # other JobSets get other tokens
                      valueFrom: {fieldRef: {fieldPath: "metadata.annotations['jobset.sigs.k8s.io/jobset-uid']"}}
                  resources:
                    limits: {cpu: 100m, memory: 64Mi}
                  volumeMounts:
                    - {name: tokens, mountPath: /etc/rendezvousd}
              containers:
                - name: node
                  image: training
                  # On spot nodes, consider the experimental --rescue (docs/rescue/costs.md).
                  command: [rdzvrun, train.py]
                  env:
                    - {name: PET_NNODES, value: "2"}
                    - {name: PET_NPROC_PER_NODE, value: auto}  # one worker for each GPU
                    - {name: PET_MAX_RESTARTS, value: "3"}
                    - {name: PET_DRAIN_GRACE, value: "300"}  # seconds; see terminationGracePeriodSeconds
                    - name: NODE_NAME  # the machine, for cordons and bad hosts
                      valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
                    - name: PET_MASTER_ADDR
                      valueFrom: {fieldRef: {fieldPath: "metadata.annotations['jobset.sigs.k8s.io/coordinator']"}}
                    - name: PET_NODE_RANK
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
                    - {name: RENDEZVOUSD_TOKEN_FILE, value: /etc/rendezvousd/tokens}
                    # A new host with GPUs may take long. With --rescue, the pods that wait for it have the only snapshots.
                    - {name: PET_RDZV_CONF, value: join_timeout=3600}
                    - name: RENDEZVOUSD_LINEAGE  # with --rescue, new pods of this JobSet resume
                      valueFrom: {fieldRef: {fieldPath: "metadata.annotations['jobset.sigs.k8s.io/jobset-uid']"}}
                    - {name: TORCHELASTIC_HEALTH_CHECK_PORT, value: "8080"}
                    - {name: PET_LOG_LINE_PREFIX_TEMPLATE, value: "[${hostname}:${rank}] "}
                  ports:
                    - {name: health, containerPort: 8080}
                  livenessProbe:
                    httpGet: {path: /, port: health}
                    initialDelaySeconds: 60
                    failureThreshold: 6
                  # resources:
                  #   limits: {nvidia.com/gpu: 8}
                  #   requests: {memory: 900Gi, ephemeral-storage: 200Gi}  # --rescue needs more: docs/rescue/clusters.md
                  volumeMounts:
                    - {name: shared-memory, mountPath: /dev/shm}
                    # - {name: output, mountPath: /output}
                    - {name: tokens, mountPath: /etc/rendezvousd, readOnly: true}
              volumes:
                - name: tokens
                  emptyDir: {medium: Memory}
                - name: shared-memory  # for data loaders and NCCL; containers have 64 MiB without it
                  emptyDir: {medium: Memory}
                # for the checkpoints of your script (ReadWriteMany): docs/clusters/kubernetes.md
                # - name: output
                #   persistentVolumeClaim: {claimName: output}
