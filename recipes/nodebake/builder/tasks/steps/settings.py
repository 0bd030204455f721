"""The steps that check upstream's settings and the operator's files with the real programs."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from nodebake.builder.checks import netplan, settings
from nodebake.builder.checks.machine_files import added, containerd, debian
from nodebake.builder.render import overlays
from nodebake.builder.site import inputs
from nodebake.builder.site.context import Build
from nodebake.builder.sources import binaries
from nodebake.builder.sources.components import components_of
from nodebake.builder.sources.golang import native_arch
from nodebake.builder.tasks import stops
from nodebake.builder.tasks.steps.step import ClusterStep
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning


class SettingsCheck(ClusterStep):
    """Runs the programs for the build host's architecture, which it obtains even if no machine has that one."""

    def keys(self) -> Sequence[None]:
        return [None] if settings.needed_programs(self.build.cluster) else []

    def inputs(self, key: None) -> Mapping[str, object]:
        cluster = self.build.cluster
        return {
            "cluster": cluster.payload_view,
            "kubelets": sorted({node.kubelet_config for node in cluster.nodes}),
            "overlays": inputs.digest_of_overlays("etcd", *overlays.trees_of(cluster, "control-plane")),
        }

    def run(self, key: None) -> None:
        host = self.build.host
        names = settings.needed_programs(self.build.cluster)
        if native_arch() is None:
            text = f"cannot check the settings of {', '.join(names)}: this host cannot run the programs"
            host.progress.warn(BakeWarning(Kind.SKIPPED_CHECK, text, "settings"))
            return
        programs = native_programs(self.build, names)
        with host.cache.temporary_folder() as folder:
            settings.check(self.build.cluster, programs, folder)


class NetplanCheck(ClusterStep):
    """Runs Debian's netplan, if the cluster file has settings for it."""

    def keys(self) -> Sequence[None]:
        return [None] if self.build.cluster.has_netplan else []

    def inputs(self, key: None) -> Mapping[str, object]:
        return {
            "forms": [form.decode() for form in netplan.samples(self.build.cluster)],
            "versions": netplan.request(self.build.cluster).entry(self.build.host).claimed(),
        }

    def run(self, key: None) -> None:
        netplan.check(self.build.cluster, self.build.host)


class FilesCheck(ClusterStep):
    """Checks the files that the operator adds to machines, if there are any."""

    def keys(self) -> Sequence[None]:
        return [None] if added.samples(self.build.cluster) else []

    def inputs(self, key: None) -> Mapping[str, object]:
        cluster = self.build.cluster
        return {
            "cluster": cluster.payload_view,
            "files": [(sample.node.role, sample.node.system) for sample in added.samples(cluster)],
            "overlays": inputs.digest_of_overlays("."),
            "acknowledged": cluster.acknowledged_warnings,
            "versions": debian.request(cluster).entry(self.build.host).claimed(),
        }

    def run(self, key: None) -> None:
        cluster = self.build.cluster
        host = self.build.host
        runtime = None
        if native_arch() is None:
            text = "cannot check your files with containerd and systemd: this host cannot run the programs"
            host.progress.warn(BakeWarning(Kind.SKIPPED_CHECK, text, "settings"))
        elif added.needs_containerd(cluster):
            runtime = native_programs(self.build, [containerd.NAME])[containerd.NAME]
        with_debian = native_arch() is not None and added.needs_debian(cluster)
        for warning in added.check(cluster, host, runtime, with_debian=with_debian):
            host.progress.warn(warning)
        stops.check_stops(self.build)  # the task _stops has run before Debian's programs were available


def native_programs(build: Build, names: Sequence[str]) -> dict[str, Path]:
    """Obtain programs of components for the build host's architecture. Return name -> file in the cache."""
    if (arch := native_arch()) is None:
        raise BakeError(f"cannot run {', '.join(names)} on this host", remedy="build on amd64 or arm64")
    components = [component for component in components_of(build.cluster).values() if set(names) & set(component.files)]
    obtained = binaries.obtain_all(components, arch, build.host)
    return {file.name: file.path for files in obtained.values() for file in files if file.name in names}
