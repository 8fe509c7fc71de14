"""When this pod ends, leave a marker pod on its host if the launcher has found the host bad.

Arguments: the file of --bad-hosts-file, and the folder with the service account's `token` and `ca.crt`.
"""

from __future__ import annotations

import http.client
import json
import os
import signal
import ssl
import sys
import time
from pathlib import Path

DAY_S = 86400
ATTEMPTS = 5


def marker(host: str, line: str) -> dict[str, object]:
    container = {
        "name": "marker",
        "image": "registry.k8s.io/pause:3.10",
        "resources": {"limits": {"cpu": "10m", "memory": "16Mi"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    return {
        "metadata": {
            "generateName": "bad-host-",
            "labels": {"rendezvousd/bad-host": "true"},
            # A pod without a controller would keep the autoscaler from removing the host.
            "annotations": {"rendezvousd/reason": line, "cluster-autoscaler.kubernetes.io/safe-to-evict": "true"},
        },
        "spec": {
            "nodeName": host,
            "activeDeadlineSeconds": DAY_S,
            "automountServiceAccountToken": False,
            "tolerations": [{"operator": "Exists"}],
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [container],
        },
    }


def create(pod: dict[str, object], account: Path) -> None:
    """Raises OSError and HTTPException."""
    server = http.client.HTTPSConnection(
        os.environ["KUBERNETES_SERVICE_HOST"],
        int(os.environ["KUBERNETES_SERVICE_PORT"]),
        context=ssl.create_default_context(cafile=account / "ca.crt"),
        timeout=10,
    )
    headers = {"Authorization": f"Bearer {(account / 'token').read_text()}", "Content-Type": "application/json"}
    server.request("POST", f"/api/v1/namespaces/{os.environ['POD_NAMESPACE']}/pods", json.dumps(pod), headers)
    reply = server.getresponse()
    if reply.status != http.HTTPStatus.CREATED:
        raise OSError(reply.read().decode(errors="replace"))


def main(hosts: Path, account: Path) -> int:
    host = os.environ["NODE_NAME"]
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    sys.stderr.write(f"waiting for the end of this pod on {host}\n")
    signal.sigwait({signal.SIGTERM})
    lines = hosts.read_text(errors="replace").splitlines() if hosts.exists() else []
    line = next((line for line in lines if line.split()[:1] == [host]), None)
    if line is None:
        return 0
    for attempt in range(ATTEMPTS):
        time.sleep(attempt)
        try:
            create(marker(host, line), account)
        except (OSError, http.client.HTTPException) as error:
            sys.stderr.write(f"cannot mark {host}: {error}\n")
        else:
            sys.stderr.write(f"marked: {line}\n")
            return 0
    return 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2])))
