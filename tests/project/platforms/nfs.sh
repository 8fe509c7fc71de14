#!/bin/sh
# Run the folder's tests on Linux's NFS server and client, versions 3 and 4.2, with two mounts that share no cache.
# They run in a User Mode Linux guest without a network, so the host needs no NFS and is not changed. Needs root.
# Usage: nfs.sh PYTHON
set -eu

if [ "$$" != 1 ]; then
  if ! command -v linux.uml >/dev/null || ! command -v rpc.nfsd >/dev/null || ! command -v modprobe >/dev/null; then
    apt-get update --quiet
    apt-get install --yes --quiet --no-install-recommends user-mode-linux nfs-kernel-server kmod iproute2
  fi
  log=$(mktemp)
  trap 'rm -f "$log"' EXIT
  # The guest's kernel ends its whole process group.
  TMPDIR=/dev/shm setsid --wait linux.uml mem=768M root=/dev/root rootfstype=hostfs rootflags=/ ro quiet \
    con=null con0=null,fd:1 init="$(realpath "$0")" PYTHON="$1" CHECKOUT="$PWD" </dev/null | tee "$log"
  [ "$(grep -c '^passed on NFS' "$log")" = 2 ]
  exit
fi

export PATH=/usr/sbin:/usr/bin:/sbin:/bin PYTHONDONTWRITEBYTECODE=1
trap 'echo o >/proc/sysrq-trigger; sleep 10' EXIT
mount -t proc proc /proc
mount -t sysfs sysfs /sys
for directory in /run /mnt /var/lib/nfs; do mount -t tmpfs tmpfs $directory; done
mkdir -p /run/lib /run/tmp /mnt/export /mnt/a /mnt/b /var/lib/nfs/sm /var/lib/nfs/v4recovery /var/lib/nfs/rpc_pipefs
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
ln -s /usr/lib/uml/modules /run/lib/modules
modprobe --dirname /run --all nfsd nfsv3 nfsv4
ip link set lo up
mount -t nfsd nfsd /proc/fs/nfsd
mount -t tmpfs tmpfs /mnt/export
rpcbind
exportfs -o rw,sync,no_root_squash,no_subtree_check,fsid=0 127.0.0.0/8:/mnt/export
rpc.mountd
rpc.nfsd --grace-time 10 4

cd "$CHECKOUT"
for version in 3 4.2; do
  [ $version = 3 ] && path=/mnt/export || path=/
  mount -t nfs -o vers=$version,nolock,nosharecache 127.0.0.1:$path /mnt/a
  mount -t nfs -o vers=$version,nolock,nosharecache 127.0.0.1:$path /mnt/b
  TMPDIR=/run/tmp RENDEZVOUSD_TEST_MOUNTS="/mnt/a /mnt/b" "$PYTHON" -m pytest -q --color=no --tb=short tests/daemon/wire/test_folder.py &&
    echo "passed on NFS $version"
  umount -l /mnt/a /mnt/b
done
