apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef: {name: rdzvrun}
  trainer:
    numNodes: 2
    # On a few reliable nodes, remove --rescue (docs/concepts/rescue-overhead.md).
    command: [rdzvrun, --rescue, train.py]  # where you had torchrun
    # resourcesPerNode:
    #   limits: {nvidia.com/gpu: 8}
    #   requests: {memory: 900Gi, ephemeral-storage: 200Gi}  # also for snapshots: docs/clusters/kubernetes.md
