"""A program that makes an S3 server behave like a bucket with SSE-KMS, whose ETags only look like MD5 sums.

Arguments: the server's URL, its CA, a port on loopback, and a file. Uploads are damaged while that file exists.
"""

import http.client
import re
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit


def changed(text: bytes) -> bytes:
    return re.sub(rb"\b[0-9a-f]{32}\b(?!-)", lambda match: match[0][::-1], text)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def forward(self) -> None:
        url, authority, _, damage = sys.argv[1:]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.command == "PUT" and Path(damage).exists():
            body = body[::-1]
        context = ssl.create_default_context(cafile=authority)
        context.verify_flags = ssl.VERIFY_DEFAULT
        server = http.client.HTTPSConnection(urlsplit(url).netloc, context=context)
        server.request(self.command, self.path, body, dict(self.headers))
        response = server.getresponse()
        content = re.sub(rb"<ETag>.*?</ETag>", lambda match: changed(match[0]), response.read())
        server.close()
        headers = {name.lower(): value for name, value in response.getheaders()}
        if "etag" in headers and "partNumber" not in self.path:  # the ETags of parts return in a signed request
            headers["etag"] = changed(headers["etag"].encode()).decode()
        if self.command != "HEAD":
            headers["content-length"] = str(len(content))
        headers.pop("transfer-encoding", None)
        self.send_response_only(response.status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward


if __name__ == "__main__":
    with ThreadingHTTPServer(("127.0.0.1", int(sys.argv[3])), Handler) as proxy:
        print("listening", flush=True)
        proxy.serve_forever()
