"""Upstream's release hosts on 127.0.0.1: a proxy that answers for their real names, over TLS.

The layouts do not come from components.yaml, so that a mistake in that file fails a test. Their sources are each
project's release page, release script or Dockerfile. The redirects and tokens follow the hosts' own documents, such as
request-handling.md of registry.k8s.io, and the token authentication of the distribution project.
"""

import gzip
import hashlib
import io
import json
import shutil
import ssl
import sys
import tarfile
import uuid
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from http.server import ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
import trustme
import yaml

from nodebake.builder.sources.components import load_components
from nodebake.builder.sources.golang import find_go
from nodebake.builder.util.hashing import sha256_of
from nodebake.protocol.images.image_names import parse, server_of
from tests.conftest import Project
from tests.support.servers import Answer, Request, answering, body, status

Content = bytes | Path  # in the bytes of a program, "{arch}" becomes the architecture
ARCHITECTURES = ("amd64", "arm64")

_GITHUB = "https://github.com/%s/releases/download/{version}/%s"
# Component -> URL, path in the archive, and the name of the checksum file.
FILES = {
    "kubernetes": ("https://dl.k8s.io/release/{version}/bin/linux/{arch}/{file}", "", "{name}.sha256"),
    "etcd": (
        _GITHUB % ("etcd-io/etcd", "etcd-{version}-linux-{arch}.tar.gz"),
        "etcd-{version}-linux-{arch}/{file}",
        "SHA256SUMS",
    ),
    "containerd": (
        _GITHUB % ("containerd/containerd", "containerd-{number}-linux-{arch}.tar.gz"),
        "bin/{file}",
        "{name}.sha256sum",
    ),
    "runc": (_GITHUB % ("opencontainers/runc", "runc.{arch}"), "", "runc.sha256sum"),
    "cni-plugins": (
        _GITHUB % ("containernetworking/plugins", "cni-plugins-linux-{arch}-{version}.tgz"),
        "./{file}",
        "{name}.sha256",
    ),
    "coredns": (_GITHUB % ("coredns/coredns", "coredns_{number}_linux_{arch}.tgz"), "coredns", "{name}.sha256"),
    "cri-tools": (
        _GITHUB % ("kubernetes-sigs/cri-tools", "crictl-{version}-linux-{arch}.tar.gz"),
        "crictl",
        "{name}.sha256",
    ),
    "helm": ("https://get.helm.sh/helm-{version}-linux-{arch}.tar.gz", "linux-{arch}/helm", "{name}.sha256sum"),
}
_BARE_CHECKSUMS = ("kubernetes", "cri-tools")  # their checksum files have no file name
# Program -> repository, and path in the image.
IMAGES = {
    "flanneld": ("ghcr.io/flannel-io/flannel", "opt/bin/flanneld"),
    "pause": ("registry.k8s.io/pause", "pause"),
    "netpol": ("registry.k8s.io/networking/kube-network-policies", "bin/netpol"),
    "metrics-server": ("registry.k8s.io/metrics-server/metrics-server", "metrics-server"),
    "local-path-provisioner": ("docker.io/rancher/local-path-provisioner", "usr/bin/local-path-provisioner"),
    "metallb-controller": ("quay.io/metallb/controller", "controller"),
    "metallb-speaker": ("quay.io/metallb/speaker", "speaker"),
    "traefik": ("docker.io/library/traefik", "usr/local/bin/traefik"),
}
MANIFESTS = {
    "metallb": "https://raw.githubusercontent.com/metallb/metallb/{version}/config/manifests/metallb-native.yaml",
    "traefik": "https://github.com/kubernetes-sigs/gateway-api/releases/download/{gateway}/standard-install.yaml",
}
GATEWAY_APIS = {"v3.6": "v1.4.0", "v3.7": "v1.6.1"}  # for each minor version of Traefik
DEFINITION = {"kind": "CustomResourceDefinition", "spec": {"group": "example.test"}}
# Host -> the host to which it redirects downloads.
CDNS = {
    "dl.k8s.io": "cdn.dl.k8s.io",
    "github.com": "release-assets.githubusercontent.com",
    "registry.k8s.io": "us-west2-docker.pkg.dev",
    "ghcr.io": "pkg-containers.githubusercontent.com",
    "registry-1.docker.io": "production.cloudflare.docker.com",
    "quay.io": "cdn01.quay.io",
}
# Registry -> realm and service of its challenge.
TOKEN_SERVICES = {
    "ghcr.io": ("https://ghcr.io/token", "ghcr.io"),
    "registry-1.docker.io": ("https://auth.docker.io/token", "registry.docker.io"),
    "quay.io": ("https://quay.io/v2/auth", "quay.io"),
}
_OCI = "application/vnd.oci.image"


class ReleaseHosts:
    """The files of all hosts, and their faults.

    Attributes:
        environment: The variables with which a client uses these hosts.
        ca: The certificate of the hosts' CA.
        faults: Host -> its answer to every request.
        blocked: The hosts to which the proxy refuses a tunnel.
        requests: URL and headers of each request so far.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.environment: dict[str, str] = {}
        self.faults: dict[str, Answer] = {}
        self.blocked: set[str] = set()
        self.requests: list[tuple[str, dict[str, str]]] = []
        self.ca = folder / "ca.pem"
        self._authority = trustme.CA()
        self._authority.cert_pem.write_to_path(self.ca)
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._folder = folder
        self._answers: dict[str, Answer] = {realm: _issue_token for realm, _ in TOKEN_SERVICES.values()}
        self._digests: dict[str, str] = {}  # URL or image -> SHA-256

    def publish(
        self, component: str, version: str, files: Mapping[str, Content], architectures: Collection[str] = ARCHITECTURES
    ) -> None:
        """Publish a component's programs as upstream does."""
        if component not in FILES:
            for file, content in files.items():
                repository, path = IMAGES[file]
                self.add_image(f"{repository}:{version}", {path: content}, architectures)
            return
        template, member, list_name = FILES[component]
        downloads: dict[str, Content] = {}
        for arch in architectures:
            fill = partial(str.format, version=version, number=version.removeprefix("v"), arch=arch)
            if member:
                members = {fill(member, file=file): content for file, content in files.items()}
                downloads[fill(template)] = self._archive(members, arch)
            else:
                downloads |= {fill(template, file=file): _for_arch(content, arch) for file, content in files.items()}
        lists: dict[str, str] = {}
        for url, content in downloads.items():
            folder, _, name = url.rpartition("/")
            digest = self.add_file(url, content)
            line = digest if component in _BARE_CHECKSUMS else f"{digest}  {name}\n"
            list_url = f"{folder}/{list_name.format(name=name)}"
            lists[list_url] = lists.get(list_url, "") + line
        for url, text in lists.items():
            self.add_file(url, text.encode())

    def publish_definitions(self, component: str, version: str, definitions: Iterable[Any]) -> None:
        """Publish the manifest with a component's CustomResourceDefinitions. It also has another object."""
        objects = [{"kind": "Namespace"}, *definitions]
        text = "# licence\n---\n" + yaml.dump_all(objects, Dumper=yaml.CSafeDumper)
        gateway = GATEWAY_APIS.get(version.rpartition(".")[0])
        self.add_file(MANIFESTS[component].format(version=version, gateway=gateway), text.encode())

    def add_file(self, url: str, content: Content) -> str:
        """Serve a file, behind a redirect if its host uses one. Return its SHA-256."""
        path = self._stored(content)
        digest = self._digests[url] = sha256_of(path)
        host = urlsplit(url).netloc
        if host in CDNS and not (host in TOKEN_SERVICES and "/manifests/" in url):
            target = f"https://{CDNS[host]}/{digest}"
            self._answers[url] = status(307 if "/v2/" in url else 302, Location=f"{target}?signature=a%2Fb%3D")
            url = target
        self._answers[url] = partial(_send_file, path)
        return digest

    def add_image(
        self,
        reference: str,
        files: Mapping[str, Content],
        architectures: Collection[str] = ARCHITECTURES,
        **settings: object,
    ) -> str:
        """Serve an image that has these files for `architectures` only. Return its index's SHA-256.

        settings: fields of the image's configuration, such as Entrypoint
        """
        name = parse(reference)
        repository = f"https://{server_of(name.registry)}/v2/{name.repository}"

        def upload(kind: str, media_type: str, content: Content) -> dict[str, Any]:
            path = self._stored(content)
            digest = f"sha256:{sha256_of(path)}"
            self.add_file(f"{repository}/{kind}/{digest}", path)
            return {"mediaType": f"{_OCI}.{media_type}", "digest": digest, "size": path.stat().st_size}

        manifests = []
        for arch in reversed(ARCHITECTURES):
            platform = {"os": "linux", "architecture": arch}
            archives = [
                self._archive({"etc/passwd": b""}, arch),
                self._archive(files if arch in architectures else {}, arch),
            ]
            layers = [upload("blobs", "layer.v1.tar+gzip", archive) for archive in archives]
            rootfs = {"type": "layers", "diff_ids": [_diff_id(archive) for archive in archives]}
            fields = {**platform, "config": settings, "rootfs": rootfs}
            config = upload("blobs", "config.v1+json", json.dumps(fields).encode())
            manifest = _document("manifest.v1+json", config=config, layers=layers)
            manifests.append(upload("manifests", "manifest.v1+json", manifest) | {"platform": platform})
        index = _document("index.v1+json", manifests=manifests)
        upload("manifests", "index.v1+json", index)
        self._digests[str(name)] = self.add_file(f"{repository}/manifests/{name.tag}", index)
        return self._digests[str(name)]

    def pin(self, path: Path) -> None:
        """Replace upstream's digests in a copy of components.yaml by those of the published files."""
        pinned: dict[str, str] = {}
        for entry in load_components(path).values():
            component = entry.released or entry
            release = component.release
            if isinstance(release.sha256, str):
                pinned[str(parse(component.fill(str(release.image), file=component.name)))] = release.sha256
            else:
                for arch, digests in release.sha256.items():
                    pinned |= {
                        component.fill(str(release.url), arch=arch, file=file): digests[file] for file in digests
                    }
            for version in (entry, component):
                if version.definitions:
                    pinned[version.fill(version.definitions.url)] = version.definitions.sha256
        text = path.read_text()
        for location, digest in pinned.items():
            if digest and location in self._digests:
                text = text.replace(digest, self._digests[location])
        path.write_text(text)

    def answer(self, request: Request) -> Answer:
        host = request.headers["Host"]
        path = urlsplit(request.path).path
        self.requests.append((f"https://{host}{request.path}", dict(request.headers)))
        login = request.headers["Authorization"]
        if host in self.faults:
            return self.faults[host]
        if host in CDNS.values() and login:  # as S3 does: a signed URL allows no second authentication
            return status(400)
        if host in TOKEN_SERVICES and ("/manifests/" in path or "/blobs/" in path):
            realm, service = TOKEN_SERVICES[host]
            scope = f"repository:{path.removeprefix('/v2/').rsplit('/', 2)[0]}:pull"
            if login != f"Bearer {service}/{scope}":
                return status(401, WWW_Authenticate=f'Bearer realm="{realm}",service="{service}",scope="{scope}"')
        if "/v2/" in path and "/manifests/" in path and f"{_OCI}.index" not in request.headers.get("Accept", ""):
            return status(404)
        return self._answers.get(f"https://{host}{path}", status(404))

    def tls(self, host: str) -> ssl.SSLContext:
        if host not in self._contexts:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self._authority.issue_cert(host).configure_cert(context)
            self._contexts[host] = context
        return self._contexts[host]

    def _stored(self, content: Content) -> Path:
        if isinstance(content, Path):
            return content
        path = self._folder / uuid.uuid4().hex
        path.write_bytes(content)
        return path

    def _archive(self, members: Mapping[str, Content], arch: str) -> Path:
        """Write a tar.gz archive. Its level is 0, because compressing the real programs would take a minute."""
        path = self._stored(b"")
        with (
            path.open("wb") as file,
            gzip.GzipFile("", "wb", 0, file, mtime=0) as stream,
            tarfile.open(fileobj=stream, mode="w") as tar,
        ):
            for name, member in members.items():
                content = _for_arch(member, arch)
                data = content.read_bytes() if isinstance(content, Path) else content
                entry = tarfile.TarInfo(name)
                entry.size = len(data)
                entry.mode = 0o755
                tar.addfile(entry, io.BytesIO(data))
        return path


@contextmanager
def release_hosts(folder: Path) -> Iterator[ReleaseHosts]:
    """Run the hosts until the block ends. They keep their files in `folder`."""
    hosts = ReleaseHosts(folder)

    class Proxy(Request):
        disable_nagle_algorithm = True

        def do_CONNECT(self) -> None:
            host = self.path.partition(":")[0]
            status(403 if host in hosts.blocked else 200)(self)
            if host not in hosts.blocked:
                with suppress(OSError), hosts.tls(host).wrap_socket(self.connection, server_side=True) as tunnel:
                    Proxy(tunnel, self.client_address, self.server)

        def do_GET(self) -> None:
            hosts.answer(self)(self)

        do_HEAD = do_GET

    server = ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
    for name, value in {"https_proxy": f"http://127.0.0.1:{server.server_port}", "no_proxy": "127.0.0.1"}.items():
        hosts.environment |= {name: value, name.upper(): value}
    hosts.environment |= dict.fromkeys(("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"), str(hosts.ca))
    with answering(server):
        yield hosts


def forget_components(project: Project, cluster: str, digests: set[str]) -> None:
    """Give the project a lock file and a cache without the programs. Debian's packages and packed layers stay."""
    project.remember(cluster)
    lock = project.lock(cluster)
    debian = {section: lock.section(section) for section in ("debian", "os", "packages", "runtime")}
    project.forget(cluster)
    project.lock(cluster).update(debian)
    cache = project.root / "build/downloads"
    shared = cache.resolve()
    cache.unlink()
    shutil.copytree(shared, cache, ignore=shutil.ignore_patterns("sha256", "temp", "builds", "partial", "locks", ".*"))
    (cache / "sha256").mkdir()
    for file in (shared / "sha256").iterdir():
        if file.name not in digests:
            (cache / "sha256" / file.name).symlink_to(file)


def _for_arch(content: Content, arch: str) -> Content:
    return content if isinstance(content, Path) else content.replace(b"{arch}", arch.encode())


def _diff_id(layer: Path) -> str:
    with gzip.open(layer) as stream:
        return f"sha256:{hashlib.file_digest(stream, 'sha256').hexdigest()}"


def _document(media_type: str, **fields: object) -> bytes:
    return json.dumps({"schemaVersion": 2, "mediaType": f"{_OCI}.{media_type}", **fields}).encode()


def _issue_token(request: Request) -> None:
    """Answer with a token that is valid only for one service and repository."""
    query = parse_qs(urlsplit(request.path).query)
    body(json.dumps({"token": f"{query['service'][0]}/{query['scope'][0]}"}).encode())(request)


def _send_file(path: Path, request: Request) -> None:
    request.send_response(200)
    request.send_header("Content-Length", str(path.stat().st_size))
    request.end_headers()
    with path.open("rb") as file:
        shutil.copyfileobj(file, request.wfile, 1 << 20)


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ReleaseHosts]:
    """The release hosts, for a build host without Go."""
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    find_go.cache_clear()
    with release_hosts(tmp_path / "hosts") as hosts:
        for name, value in {**hosts.environment, "PATH": str(tmp_path)}.items():
            monkeypatch.setenv(name, value)
        yield hosts
