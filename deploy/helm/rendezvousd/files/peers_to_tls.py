"""Move a member of etcd to its peer URL with TLS, if its data has one in plain text.

etcd reads the peer URLs from its data, and only a quorum can change them. So this relays the plain port to the member
until no such URL is left. The members may restart in any order, or all at once.

Arguments: the member's peer URL, its client URL, the folder of its certificate, and a file that records the end.
"""

import asyncio
import contextlib
import json
import signal
import ssl
import sys
from pathlib import Path
from urllib.parse import urlsplit

PLAIN_PORT = 2380
TIMEOUT_S = 10


class Member:
    def __init__(self, peer_url, client_url, certificates):
        self.peer_url, self.client_url, self.peer = peer_url, client_url, urlsplit(peer_url)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_verify_locations(f"{certificates}/ca.crt")
        self.tls.load_cert_chain(f"{certificates}/tls.crt", f"{certificates}/tls.key")
        self.relay = None
        self.connections = set()

    async def call(self, url, body=None):
        """Return the reply to a GET, or to a POST of `body`. Raises OSError."""
        request = asyncio.create_task(self.send(urlsplit(url), json.dumps(body) if body else ""))
        await asyncio.wait([request], timeout=TIMEOUT_S)
        if request.cancel():
            raise OSError(f"{url}: no reply")
        if error := request.exception():
            raise OSError(f"{url}: {error}")
        head, _, content = request.result().partition("\r\n\r\n")
        if not head.startswith("HTTP/1.0 200"):
            raise OSError(f"{url}: {content.strip() or 'no reply'}")
        return json.loads(content)

    async def send(self, url, body):
        reader, writer = await asyncio.open_connection(url.hostname, url.port, ssl=self.tls)
        with contextlib.closing(writer):
            head = f"{'POST' if body else 'GET'} {url.path} HTTP/1.0\r\nHost: {url.netloc}"
            writer.write(f"{head}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
            return (await reader.read()).decode()

    async def advance(self):
        """Take the next step, and return whether all members use TLS. Raises OSError if a member does not reply."""
        members = await self.call(f"{self.peer_url}/members")
        urls = {member["id"]: urlsplit(member["peerURLs"][0]) for member in members}
        plain = {url.hostname: member_id for member_id, url in urls.items() if url.scheme == "http"}
        if not plain:
            return bool(members)  # the list is empty until the member has read its data
        if self.relay is None:
            self.relay = await asyncio.start_server(self.forward, port=PLAIN_PORT)
        if self.peer.hostname in plain:
            for url in urls.values():  # a member without a certificate could not reach the new URL
                await self.call(f"https://{url.hostname}:{self.peer.port}/members")
            update = {"ID": str(plain[self.peer.hostname]), "peerURLs": [self.peer_url]}
            await self.call(f"{self.client_url}/v3/cluster/member/update", update)
        return False

    async def forward(self, reader, writer):
        self.connections.add(writer)
        with contextlib.suppress(OSError), contextlib.closing(writer):
            replies, requests = await asyncio.open_connection(self.peer.hostname, self.peer.port, ssl=self.tls)
            await asyncio.gather(copy(reader, requests), copy(replies, writer))
        self.connections.discard(writer)

    async def move(self):
        """Return when all members use TLS, and the plain port is closed."""
        last_error = ""
        while True:
            try:
                if await self.advance():
                    break
            except OSError as error:
                if str(error) != last_error:
                    sys.stderr.write(f"waiting for {error}\n")
                last_error = str(error)
            await asyncio.sleep(0.5)
        if self.relay is not None:
            self.relay.close()
        for connection in list(self.connections):
            connection.transport.abort()


async def copy(reader, writer):
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


def main(peer_url, client_url, certificates, done):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # the first process of a container has no default handler
    # A member that replays its log lists the former URLs for a moment. That must not open the port again.
    if not Path(done).exists():
        asyncio.run(Member(peer_url, client_url, certificates).move())
        Path(done).touch()
    sys.stderr.write("all members use TLS\n")
    signal.pause()  # Kubernetes would restart a container that exits


if __name__ == "__main__":
    main(*sys.argv[1:])
