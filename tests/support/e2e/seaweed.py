"""An S3 server for the hosts of a test, which reach no other network. `.ci/run system` installs it."""

import json
import shutil
import subprocess
import sys
from contextlib import contextmanager
from importlib.util import find_spec

from tests.support import needs
from tests.support.exclusive import exclusive
from tests.support.paths import ROOT

WEED = shutil.which("weed") or shutil.which(ROOT / "build/seaweedfs/bin/weed")
KEY = "dummy-key"
SECRET = "dummy-secret-of-the-tests"
URL = "s3://rescues/of/tests"


def missing():
    return needs.program("curl") if WEED and find_spec("obstore") else "needs SeaweedFS and obstore"


class Seaweed:
    def __init__(self, jobs, host):
        self.endpoint = f"http://{host.address}:8333"
        self.env = {"AWS_ENDPOINT_URL": self.endpoint, "AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
        self._jobs = jobs
        self._host = host
        (folder := jobs.directory / "seaweed").mkdir()
        credentials = [{"accessKey": KEY, "secretKey": SECRET}]
        identity = {"name": "tests", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        options = f"-dir=. -ip={host.address} -master.telemetry=false -master.volumeSizeLimitMB=1024 -volume.max=30"
        options += " -s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock -filer.localSocket=filer.sock"
        self.server = jobs.start("seaweed", *host.inside, WEED, "server", *options.split(), directory=folder)

    def makes_bucket(self):
        curl = "curl", "-qsf", "--noproxy", "*", "-m", "10", "--retry", "5", "--retry-connrefused", "-X", "PUT"
        signed = "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", f"{KEY}:{SECRET}", f"{self.endpoint}/rescues"
        return not subprocess.run([*self._host.inside, *curl, *signed], check=False).returncode

    def python(self, code):
        """Return the output of a program with the variable `storage`."""
        code = f"from rdzv.rescue.storage.places.storage import open_storage; storage = open_storage({URL!r})\n{code}"
        process = self._jobs.start("client", *self._host.inside, sys.executable, "-c", code, env=self.env)
        assert process.ends() == 0
        return process.text().strip()


@contextmanager
def seaweed(jobs, host):
    with exclusive("seaweed"):  # it has sockets at fixed paths
        store = Seaweed(jobs, host)
        try:
            jobs.until(store.makes_bucket, "SeaweedFS serves")
            yield store
        finally:
            store.server.kill()
