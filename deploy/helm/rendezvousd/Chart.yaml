apiVersion: v2
name: rendezvousd
description: The rendezvous daemon for the PyTorch jobs of a cluster
version: 0.2.0
kubeVersion: ">=1.31.0-0"
