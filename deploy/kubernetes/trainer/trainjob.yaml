apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef: {name: rdzvrun}
  trainer:
    numNodes: 2
    # On spot nodes, consider the experimental --rescue (docs/rescue/costs.md).
    command: [rdzvrun, train.py]  # where you had torchrun
    # resourcesPerNode:
    #   limits: {nvidia.com/gpu: 8}
    #   requests: {memory: 900Gi, ephemeral-storage: 200Gi}  # --rescue needs more: docs/rescue/clusters.md
