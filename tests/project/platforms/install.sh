#!/bin/sh
# Install Slurm and etcd from Debian, and Kubernetes from conda-forge into the directory $1. Needs root.
set -eu

for program in slurmctld slurmd sbatch munged etcd nft ip; do
  if ! command -v "$program" >/dev/null; then
    apt-get update --quiet
    apt-get install --yes --quiet --no-install-recommends slurmctld slurmd slurm-client munge etcd-server nftables iproute2
  fi
done

if [ ! -x "$1/bin/kube-apiserver" ]; then
  command -v micromamba >/dev/null || { echo "micromamba is needed to install Kubernetes" >&2; exit 1; }
  micromamba create --yes --quiet --prefix "$1" --channel conda-forge kubernetes-server=1.34 kubernetes-client=1.34
fi
