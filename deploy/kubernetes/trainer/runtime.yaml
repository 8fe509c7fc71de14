apiVersion: trainer.kubeflow.org/v1alpha1
kind: ClusterTrainingRuntime
metadata:
  name: rdzvrun
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  mlPolicy:
    numNodes: 1
    torch: {}  # sets PET_NNODES, PET_NPROC_PER_NODE, PET_NODE_RANK, PET_MASTER_ADDR and PET_MASTER_PORT
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels:
                trainer.kubeflow.org/trainjob-ancestor-step: trainer
            spec:
              completionMode: Indexed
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
                  # When the pod is deleted, its workers may save their state first. This needs more than 30 s.
                  terminationGracePeriodSeconds: 330
                  containers:
                    - name: node
                      image: training
                      # On spot nodes, consider the experimental --rescue (docs/rescue/costs.md).
                      command: [rdzvrun, train.py]
                      env:
                        - {name: PET_MAX_RESTARTS, value: "3"}
                        - {name: PET_DRAIN_GRACE, value: "300"}  # seconds; see terminationGracePeriodSeconds
                        - name: NODE_NAME  # the machine, for cordons and bad hosts
                          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
                        - name: JOBSET_UID
                          valueFrom: {fieldRef: {fieldPath: "metadata.annotations['jobset.sigs.k8s.io/jobset-uid']"}}
                        - name: NAMESPACE_SECRET  # docs/clusters/kubernetes.md has the command that makes it
                          valueFrom: {secretKeyRef: {name: trainer-token, key: token}}
                        # With the uid, a node does not join another job by accident.
                        - {name: RENDEZVOUSD_TOKEN, value: $(JOBSET_UID)$(NAMESPACE_SECRET)}
                        # A new host with GPUs may take long. With --rescue, the waiting pods have the only snapshots.
                        - {name: PET_RDZV_CONF, value: join_timeout=3600}
                        - {name: RENDEZVOUSD_LINEAGE, value: $(JOBSET_UID)}  # with --rescue, new pods resume
                        - {name: TORCHELASTIC_HEALTH_CHECK_PORT, value: "8080"}
                        - {name: PET_LOG_LINE_PREFIX_TEMPLATE, value: "[${hostname}:${rank}] "}
                      ports:
                        - {name: health, containerPort: 8080}
                      livenessProbe:
                        httpGet: {path: /, port: health}
                        initialDelaySeconds: 60
                        failureThreshold: 6
                      volumeMounts:
                        - {name: shared-memory, mountPath: /dev/shm}
                        # - {name: output, mountPath: /output}
                  volumes:
                    - name: shared-memory  # for data loaders and NCCL; containers have 64 MiB without it
                      emptyDir: {medium: Memory}
                    # for the checkpoints of your script (ReadWriteMany): docs/clusters/kubernetes.md
                    # - name: output
                    #   persistentVolumeClaim: {claimName: output}
