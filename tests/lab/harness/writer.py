"""Create ConfigMaps one after the other, and print the result of each write.

Arguments: URLs of the API, CA certificate, and either client certificate and key (PEM files) or a file with a token.
URLs are separated by commas. After a failed write, the program continues with the next URL.

It prints a line for each write: seconds since 1970, the write's number, and "ok" or the error. A write is acknowledged
if the API server answers 201.
"""

from __future__ import annotations

import http.client
import itertools
import json
import select
import ssl
import sys
import time
from pathlib import Path
from urllib.parse import urlsplit

PATH = "/api/v1/namespaces/default/configmaps"


def main(urls: str, authority: str, credential: str, key: str = "") -> None:
    context = ssl.create_default_context(cafile=authority)
    if key:
        context.load_cert_chain(credential, key)
    headers = {"Content-Type": "application/json"}
    reread = 0.0
    addresses = itertools.cycle(map(urlsplit, urls.split(",")))
    connection: http.client.HTTPSConnection | None = None
    number = 0
    while True:
        number += 1
        if not key and time.monotonic() > reread:  # as seldom as Kubernetes' own client library
            headers["Authorization"] = f"Bearer {Path(credential).read_text()}"
            reread = time.monotonic() + 60
        body = json.dumps({"metadata": {"name": f"write-{number}", "labels": {"app": "writer"}}, "data": {}})
        try:
            # Like Kubernetes' own client library, do not reuse a connection that was closed between two requests.
            if connection is not None and connection.sock and select.select([connection.sock], [], [], 0)[0]:
                connection.close()
            if connection is None:
                address = next(addresses)
                connection = http.client.HTTPSConnection(
                    str(address.hostname), address.port, timeout=5, context=context
                )
            connection.request("POST", PATH, body, headers)
            answer = connection.getresponse()
            answer.read()
            result = "ok" if answer.status == 201 else f"HTTP {answer.status}"
        except (OSError, http.client.HTTPException) as error:
            result = repr(error)
        if result != "ok" and connection is not None:
            connection.close()
            connection = None
        print(f"{time.time():.3f} {number} {result}", flush=True)
        time.sleep(0.2)  # more writes would take a large part of a small host's processor time


if __name__ == "__main__":
    main(*sys.argv[1:])
