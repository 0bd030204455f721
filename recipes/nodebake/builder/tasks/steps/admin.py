"""Steps that write the files for administrators and for editors."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from nodebake.builder.artifacts import node, trust
from nodebake.builder.checks import endorsements
from nodebake.builder.clusterfile import schema
from nodebake.builder.credentials import certificates, pki
from nodebake.builder.render import overlays
from nodebake.builder.site import inputs
from nodebake.builder.site.context import Build
from nodebake.builder.site.inputs import digest_of_overlays
from nodebake.builder.tasks.steps.step import ClusterStep
from nodebake.builder.util import atomic
from nodebake.builder.util.installation import PACKAGE


class AdminFiles(ClusterStep):
    """Writes what administrators need: kubeconfigs, the kubectl plug-in, trust.tar.gz, known_hosts and CA requests."""

    def inputs(self, key: None) -> Mapping[str, object]:
        build = self.build
        host_keys = {name: pair.public for name, pair in build.secrets.ssh_host_keys.items()}
        return {
            "overlays": digest_of_overlays(overlays.TRUST),
            "cluster": build.cluster.without_download_settings(),
            "cluster id": build.secrets.cluster_id,
            "shared keys": build.secrets.keys,
            "admins": inputs.admins(build),
            "host keys": host_keys,
            "mtime": build.mtime,
        }

    def outputs(self, key: None) -> Sequence[Path]:
        return [*admin_files(self.build), *self.build.paths.ca_requests.values()]

    def deliverables(self, key: None) -> Sequence[Path]:
        return [path for path in admin_files(self.build) if path not in self.build.paths.kubeconfigs.values()]

    def is_intact(self, key: None) -> bool:
        # outputs() cannot list the kubeconfigs for a rotation, because it must not open the secret store.
        return all(path.exists() for name in self.build.cluster.admins for path in kubeconfigs(self.build, name))

    def run(self, key: None) -> None:
        build = self.build
        paths = self.build.paths
        for name in build.cluster.admins:
            for path, config in kubeconfigs(build, name).items():
                atomic.write(path, config, mode=0o600)
        atomic.write(paths.kubectl_plugin, (PACKAGE / "kubectl_plugin.py").read_bytes(), mode=0o755)
        if build.cluster.bake_ssh_host_keys:
            atomic.write(paths.known_hosts, node.known_hosts(build.cluster, build.secrets))
        for name, path in paths.ca_requests.items():
            permitted = endorsements.permitted_names(build.cluster, build.secrets, name)
            atomic.write(path, pki.endorsement_request(build.secrets.authorities[name], permitted))
        trust.write(build.cluster, build.secrets, paths.trust, mtime=build.mtime)


class Schema(ClusterStep):
    """Writes the cluster file's JSON Schema, for editors."""

    def outputs(self, key: None) -> Sequence[Path]:
        return [self.build.paths.schema]

    def run(self, key: None) -> None:
        atomic.write(self.build.paths.schema, json.dumps(schema.json_schema(), indent=1).encode() + b"\n")


def kubeconfigs(build: Build, name: str) -> dict[Path, bytes]:
    """Return path -> content for an administrator's kubeconfigs."""
    paths = build.paths
    configs = {paths.kubeconfigs[name]: certificates.admin_conf(build.cluster, build.secrets, name)}
    if build.newest_secrets.chain:
        configs[paths.rotation_kubeconfigs[name]] = certificates.rotation_conf(
            build.cluster, build.newest_secrets, name
        )
    return configs


def admin_files(build: Build) -> list[Path]:
    known_hosts = [build.paths.known_hosts] if build.cluster.bake_ssh_host_keys else []
    return [*build.paths.kubeconfigs.values(), build.paths.kubectl_plugin, build.paths.trust, *known_hosts]
