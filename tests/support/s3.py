"""A store on loopback that speaks enough of S3, and lets a test delay or refuse each request."""

import re
import threading
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

URL = "s3://bucket/rescues"
_SINK = memoryview(bytearray(1 << 18))


class Store(ThreadingHTTPServer):
    """`rule` gets each `Request`. It may wait, and may return the status and the code of a refusal."""

    request_queue_size = 256

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), Request)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.endpoint = f"{'http' if tls is None else 'https'}://127.0.0.1:{self.server_port}"
        self.env = {"AWS_ENDPOINT_URL": self.endpoint, "AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy"}
        self.env |= {"AWS_EC2_METADATA_DISABLED": "true", "AWS_METADATA_ENDPOINT": self.endpoint}
        self.files = {}
        self.parts = defaultdict(dict)
        self.keeps_content = True
        self.page = 1000
        self.rule = lambda _: None
        self.last = None  # request
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def server_close(self):
        self.shutdown()
        super().server_close()

    def handle_error(self, *_):
        """Clients give requests up."""


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def serve(self):
        url = urlsplit(self.path)
        self.name = unquote(url.path).removeprefix("/bucket").lstrip("/")
        self.query = dict(parse_qsl(url.query, keep_blank_values=True))
        self.size = int(self.headers.get("Content-Length", 0))
        self.body = self._read_body()
        self.more = {"ETag": '"1"', "Last-Modified": self.date_time_string()}  # headers of the reply
        self.server.last = self
        status, body = self.server.rule(self) or self._execute(self.server.files)
        if status >= 300:
            body = f"<Error><Code>{body}</Code></Error>"
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **self.more}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body.encode() if isinstance(body, str) else body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve  # noqa: N815

    def _read_body(self):
        if self.server.keeps_content:
            return self.rfile.read(self.size)
        for at in range(0, self.size, len(_SINK)):
            self.rfile.readinto(_SINK[: self.size - at])
        return b""

    def _execute(self, files):
        if "list-type" in self.query:
            return 200, self._page(files)
        if "uploads" in self.query or "uploadId" in self.query:
            return 200, self._upload(files, self.server.parts[self.name])
        if "delete" in self.query:
            names = re.findall("<Key>(.*?)</Key>", self.body.decode())
            for name in names:
                files.pop(name, None)
            rows = "".join(f"<Deleted><Key>{name}</Key></Deleted>" for name in names)
            return 200, f"<DeleteResult>{rows}</DeleteResult>"
        if self.command == "PUT":
            files[self.name] = self.body
            return 200, ""
        if self.name not in files:
            return 404, "NoSuchKey"
        first, last = map(int, re.findall(r"\d+", self.headers["Range"]))
        part = files[self.name][first : last + 1]
        if not part:
            return 416, "InvalidRange"
        self.more["Content-Range"] = f"bytes {first}-{first + len(part) - 1}/{len(files[self.name])}"
        return 206, part

    def _upload(self, files, parts):
        if "partNumber" in self.query:
            parts[int(self.query["partNumber"])] = self.body
        elif "uploadId" in self.query and self.command == "POST":
            files[self.name] = b"".join(parts.pop(number) for number in sorted(parts))
        return "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>"

    def _page(self, files):
        after = self.query.get("continuation-token", "")
        names = [name for name in sorted(files) if name.startswith(self.query.get("prefix", "")) and name > after]
        page = names[: self.server.page]
        rest = "<Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
        rows = "".join(f"<Contents><Key>{name}</Key>{rest}</Contents>" for name in page)
        if page != names:
            rows += f"<NextContinuationToken>{page[-1]}</NextContinuationToken>"
        return f"<ListBucketResult>{rows}</ListBucketResult>"
