# A cluster to try out: three members of etcd, two daemons, and two nodes that train. In this directory:
#
#     export RENDEZVOUSD_TOKEN=$(openssl rand -hex 16)
#     docker compose up --build
#
# `docker compose kill rendezvousd-1` or `docker compose kill etcd-2` does not stop the training. After
# `docker compose kill node-2` and `docker compose start node-2`, it continues after its last finished step.

x-etcd: &etcd
  image: quay.io/coreos/etcd:v3.5.21
  environment:
    ETCD_DATA_DIR: /var/lib/etcd
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
    ETCD_AUTO_COMPACTION_MODE: revision
    ETCD_AUTO_COMPACTION_RETENTION: "1000"

# These have no `image`, because two builds of one tag at the same time fail. The services share all layers.
x-daemon: &daemon
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
  command: [--backend=etcd, "--etcd-endpoints=etcd-1:2379,etcd-2:2379,etcd-3:2379"]
  environment:
    RENDEZVOUSD_TOKEN: ${RENDEZVOUSD_TOKEN:?make one with openssl rand -hex 16}
  depends_on: [etcd-1, etcd-2, etcd-3]

x-node: &node
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile.node
  command:
    - --rescue  # experimental, and here for the trial. Most real jobs leave it off (docs/concepts/rescue-overhead.md)
    - --nnodes=2
    - --nproc-per-node=2
    - --rdzv-endpoint=rendezvousd-1,rendezvousd-2
    - --rdzv-id=tutorial
    - examples/tutorial/resumable.py
  environment:
    RENDEZVOUSD_TOKEN: ${RENDEZVOUSD_TOKEN:?make one with openssl rand -hex 16}
  working_dir: /work
  volumes: [output:/work, ../../examples:/work/examples:ro]  # --rescue needs a folder that all nodes share
  depends_on:
    rendezvousd-1: {condition: service_healthy}
    rendezvousd-2: {condition: service_healthy}

volumes:
  output:

services:
  etcd-1:
    <<: *etcd
    command: [etcd, --name=etcd-1, "--advertise-client-urls=http://etcd-1:2379", "--initial-advertise-peer-urls=http://etcd-1:2380"]
  etcd-2:
    <<: *etcd
    command: [etcd, --name=etcd-2, "--advertise-client-urls=http://etcd-2:2379", "--initial-advertise-peer-urls=http://etcd-2:2380"]
  etcd-3:
    <<: *etcd
    command: [etcd, --name=etcd-3, "--advertise-client-urls=http://etcd-3:2379", "--initial-advertise-peer-urls=http://etcd-3:2380"]
  rendezvousd-1:
    <<: *daemon
    hostname: rendezvousd-1
  rendezvousd-2:
    <<: *daemon
    hostname: rendezvousd-2
  node-1:
    <<: *node
    hostname: node-1
  node-2:
    <<: *node
    hostname: node-2
