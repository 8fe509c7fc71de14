#!/usr/bin/env bash
# Write the manifests of deploy/kubernetes/daemon from the chart, into the folder $1. `.ci/run manifests` runs this.
set -euo pipefail

for name in etcd rendezvousd; do
  rendered=$(helm template rendezvousd "$(dirname "$0")/rendezvousd" --kube-version=1.31.0 \
    --show-only="templates/$name.yaml" --set=image=rendezvousd,tokens.secret=rendezvousd-tokens)
  {
    echo "# Written by \`.ci/run manifests\` from deploy/helm/rendezvousd."
    sed -e 1d -e '/^# Source: /d' -e '/^ *$/d' <<<"$rendered"
  } >"$1/$name.yaml"
done
