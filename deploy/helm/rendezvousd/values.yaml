# The objects have fixed names, so give each release its own namespace. See docs/clusters/kubernetes.md.

# Required: your build of deploy/docker/Dockerfile, with its tag.
image: ""

# These three are for the pods of the daemons and of etcd.
imagePullSecrets: []
priorityClassName: ""  # choose a class above those of the trainings, whose pods may otherwise evict these
runAsUser: 65532  # also the group. "": the cluster assigns both, as OpenShift does

# etcd: a standby takes over within seconds, and histories outlive a daemon.
# memory: one daemon. After a restart, it learns the running rounds from their nodes.
backend: etcd
replicas: 2  # with etcd
extraArgs: []  # further flags, such as --join-timeout=1h
resources:
  requests: {cpu: 250m, memory: 256Mi}
  limits: {memory: 1Gi}  # for about 10,000 nodes
# These three are as in a pod. Use them to keep the daemons off spot nodes.
nodeSelector: {}
tolerations: []
affinity: {}

networkPolicy:
  # Set it if the pods of jobs have hostNetwork. Any address may then reach the port 29400, which needs a token.
  allowHostNetwork: false

etcd:
  endpoints: []  # HOST:PORT of your own etcd. Without any, the chart runs three members
  image: registry.k8s.io/etcd:3.5.21-0
  storage: 4Gi
  storageClass: ""  # empty: the cluster's default
  nodeSelector: {}
  tolerations: []
  affinity: {}

tokens:
  # The chart makes the Secret rendezvousd-tokens, with a key for each of these. An upgrade keeps their secrets.
  # rdzvctl in the daemon's pod uses the first one.
  create:
    - {name: operators, roles: [operator, reader], jobs: "*"}
    # An empty pattern is default/* for a new token, so it covers one namespace. An installed token keeps its pattern.
    - {name: jobs, roles: [node], jobs: ""}
    - {name: prometheus, roles: [reader], jobs: "*"}
  # Your own Secret instead, with a token file in the key `tokens`. You need it with `helm template` or Argo CD,
  # which cannot read the secrets of the last installation. With those two, also make the Secret rendezvousd-etcd.
  secret: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager makes it. The certificate needs the name
  # rendezvousd.NAMESPACE. Empty: no TLS.
  secret: ""

serviceMonitor:
  enabled: false  # needs the Prometheus Operator
  labels: {}  # by which your Prometheus selects it
  tokenKey: prometheus  # the key of the tokens' Secret that has the secret of a reader
