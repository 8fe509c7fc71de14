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
    ETCD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
    ETCD_CLIENT_CERT_AUTH: "true"
    ETCD_TRUSTED_CA_FILE: /etc/etcd/tls.crt
    ETCD_CERT_FILE: /etc/etcd/tls.crt
    ETCD_KEY_FILE: /etc/etcd/tls.key
    ETCD_LISTEN_PEER_URLS: https://0.0.0.0:2380
    ETCD_PEER_CLIENT_CERT_AUTH: "true"
    ETCD_PEER_TRUSTED_CA_FILE: /etc/etcd/tls.crt
    ETCD_PEER_CERT_FILE: /etc/etcd/tls.crt
    ETCD_PEER_KEY_FILE: /etc/etcd/tls.key
    ETCD_INITIAL_CLUSTER: etcd-1=https://etcd-1:2380,etcd-2=https://etcd-2:2380,etcd-3=https://etcd-3:2380
    ETCD_AUTO_COMPACTION_MODE: revision
    ETCD_AUTO_COMPACTION_RETENTION: "1000"
  volumes: [etcd-tls:/etc/etcd:ro]
  depends_on:
    certificate: {condition: service_completed_successfully}

# These have no `image`, because two builds of one tag at the same time fail. The services share all layers.
x-daemon: &daemon
  build: &daemon-image
    context: ../..
    dockerfile: deploy/docker/Dockerfile
  command:
    - --backend=etcd
    - --etcd-endpoints=etcd-1:2379,etcd-2:2379,etcd-3:2379
    - --etcd-ca=/etc/etcd/tls.crt
    - --etcd-cert=/etc/etcd/tls.crt
    - --etcd-key=/etc/etcd/tls.key
  volumes: [etcd-tls:/etc/etcd:ro]
  environment:
    RENDEZVOUSD_TOKEN: ${RENDEZVOUSD_TOKEN:?make one with openssl rand -hex 16}
  depends_on: [etcd-1, etcd-2, etcd-3]

x-node: &node
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile.node
  command:
    - --rescue  # experimental, and here for the trial. Most real jobs leave it off (docs/rescue/costs.md)
    - --nnodes=2
    - --nproc-per-node=2
    - --rdzv-endpoint=rendezvousd-1,rendezvousd-2
    - --rdzv-id=tutorial
    - "--log-line-prefix-template=[$${hostname}:$${rank}] "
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
  etcd-tls:

services:
  # Each user of the host reaches the containers' ports. So etcd accepts only this certificate, which the nodes lack.
  certificate:
    build: *daemon-image
    user: root
    entrypoint: [sh, -ec]
    command:
      - |
        cd /etc/etcd
        [ -s tls.crt ] || openssl req -x509 -newkey rsa:2048 -nodes -days 36500 -subj /CN=etcd -keyout tls.key -out tls.crt \
          -addext subjectAltName=DNS:etcd-1,DNS:etcd-2,DNS:etcd-3 -addext basicConstraints=critical,CA:FALSE
        chown 65532 tls.key
    volumes: [etcd-tls:/etc/etcd]
  etcd-1:
    <<: *etcd
    command: [etcd, --name=etcd-1, "--advertise-client-urls=https://etcd-1:2379", "--initial-advertise-peer-urls=https://etcd-1:2380"]
  etcd-2:
    <<: *etcd
    command: [etcd, --name=etcd-2, "--advertise-client-urls=https://etcd-2:2379", "--initial-advertise-peer-urls=https://etcd-2:2380"]
  etcd-3:
    <<: *etcd
    command: [etcd, --name=etcd-3, "--advertise-client-urls=https://etcd-3:2379", "--initial-advertise-peer-urls=https://etcd-3:2380"]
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
