"""A bucket at az://, in Microsoft's emulator. Its host reaches no other network."""

import base64
import hmac
import os
import shutil
import subprocess
import sys

import pytest

from tests.chaos import sandbox
from tests.support import needs
from tests.support.e2e.lost_hosts import cluster_of
from tests.support.paths import ROOT

AZURITE = shutil.which(ROOT / "build/azurite/node_modules/.bin/azurite-blob")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.system(sandbox.missing() or needs.program("curl") or ("" if AZURITE else "needs `.ci/run azure`")),
]

KEY = b"dummy-key-of-the-tests"
URL = "az://rescues/of/tests"
REQUESTS = f"""
from rdzv.rescue.storage.places.storage import open_storage
storage = open_storage({URL!r})
storage.put("a/large", (bytes([number]) * (1 << 20) for number in range(20)))
assert storage.get("a/large", range((16 << 20) - 1, (16 << 20) + 1)) == bytes([15, 16])
storage.put("a/empty", b"")
assert storage.get("a/empty", range(9)) == b""
storage.delete([*(f"a/missing-{{number}}" for number in range(30)), "a/large", "a/empty"])
assert [name.partition(".")[0] for name in storage.names("")] == ["trainings/none"]  # the mark of the success
"""


def makes_container(host, endpoint):
    version = "x-ms-version:2023-11-03"
    signed = "PUT" + "\n" * 12 + f"{version}\n/tests/tests/rescues\nrestype:container"
    signature = base64.b64encode(hmac.digest(KEY, signed.encode(), "sha256")).decode()
    curl = "curl", "-qsf", "-m", "20", "--retry", "3", "--retry-connrefused", "-X", "PUT", "-H", version
    request = "-H", f"Authorization: SharedKey tests:{signature}", f"{endpoint}/rescues?restype=container"
    return not subprocess.run([*host.inside, *curl, *request], check=False).returncode


def test_the_next_job_continues_from_azure(jobs, monkeypatch):
    for name in [name for name in os.environ if name.startswith("AZURE_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    key = base64.b64encode(KEY).decode()
    with cluster_of(jobs) as cluster:
        head = cluster.hosts["head"]
        endpoint = f"http://{head.address}:10000/tests"
        options = "--disableTelemetry", "--skipApiVersionCheck", "--inMemoryPersistence", "--blobHost", head.address
        server = jobs.start("azurite", *head.inside, AZURITE, *options, env={"AZURITE_ACCOUNTS": f"tests:{key}"})
        try:
            jobs.until(lambda: makes_container(head, endpoint), "Azurite serves")
            env = {"AZURE_STORAGE_CONNECTION_STRING": f"AccountName=tests;AccountKey={key};BlobEndpoint={endpoint};"}
            env["RENDEZVOUSD_LINEAGE"] = "task-1"
            cluster.start("a", f"--rescue-dir={URL}", "--rescue-write-interval=0.5", nnodes="1", env=env)
            step = cluster.delivers("storage")
            cluster.kill("a")
            cluster.start("b", f"--rescue-dir={URL}", nnodes="1", env=env, run_id="second")
            assert cluster.trains(2) >= step
            cluster.finish()
            assert key not in cluster.text()
            env = {"AZURE_STORAGE_ACCOUNT_NAME": "tests", "AZURE_STORAGE_ACCOUNT_KEY": key}
            env["AZURE_STORAGE_ENDPOINT"] = endpoint
            assert jobs.start("client", *head.inside, sys.executable, "-c", REQUESTS, env=env).ends() == 0
        finally:
            server.kill()
