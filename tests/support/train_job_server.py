"""Stands in for the server of Kubeflow Trainer that receives the progress of TrainJobs."""

from __future__ import annotations

import contextlib
import json
import ssl
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from rdzv.node.launcher.train_job import CA_FILE, TOKEN_FILE, URL
from tests.support.certificates import make_certificates

PATH = "/apis/trainer.kubeflow.org/v1alpha1/namespaces/default/trainjobs/train/status"


@dataclass
class TrainJobServer:
    """`environment`: what Trainer sets in its pods. `received`: the tokens and statuses so far."""

    environment: dict[str, str]
    token_file: Path
    received: list[tuple[str, dict[str, Any]]] = field(default_factory=list)
    reply: int = 200
    may_reply: threading.Event = field(default_factory=threading.Event)

    def handler(self) -> type[BaseHTTPRequestHandler]:
        """Return the class that serves requests."""
        server = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                server.may_reply.wait()
                if server.reply == 200:
                    server.received.append((self.headers["Authorization"], body["trainerStatus"]))
                self.send_response(server.reply if self.path == PATH else 404)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        return Handler


class _Server(ThreadingHTTPServer):
    daemon_threads = True

    def handle_error(self, *_: object) -> None:
        """Clients that do not trust the certificate are part of the tests."""


@contextlib.contextmanager
def train_job_server(directory: Path) -> Iterator[TrainJobServer]:
    """Serve on a free port in this scope. The directory gets the certificates and the token."""
    make_certificates(directory)
    token_file = directory / "token"
    token_file.write_text("first\n")
    served = TrainJobServer({CA_FILE: str(directory / "ca.crt"), TOKEN_FILE: str(token_file)}, token_file)
    served.may_reply.set()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.crt", directory / "server.key")
    with _Server(("127.0.0.1", 0), served.handler()) as http:
        # the handshake is part of the first read, in the thread of the request
        http.socket = context.wrap_socket(http.socket, server_side=True, do_handshake_on_connect=False)
        served.environment[URL] = f"https://localhost:{http.server_port}{PATH}"
        threading.Thread(target=http.serve_forever, daemon=True).start()
        try:
            yield served
        finally:
            served.may_reply.set()
            http.shutdown()
