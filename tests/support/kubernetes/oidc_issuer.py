"""A small OpenID Connect issuer: the discovery document and the keys, over TLS. Tests sign the tokens themselves.

The server needs only the standard library, so that it also runs on a machine: python3 THIS_FILE FOLDER ADDRESS PORT
"""

from __future__ import annotations

import ssl
import sys
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer


def main(folder: str, address: str, port: str) -> None:
    """Serve the files in FOLDER/public, with the certificate and key in FOLDER/server.pem."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{folder}/server.pem")
    handler = partial(SimpleHTTPRequestHandler, directory=f"{folder}/public")
    with ThreadingHTTPServer((address, int(port)), handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        print("listening", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
