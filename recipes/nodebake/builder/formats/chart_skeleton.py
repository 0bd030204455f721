"""Reduce a chart to the parts from which Helm decides which files of crds/ belong to a release.

`helm show crds` also lists disabled subcharts. `helm template --include-crds` does not, but it runs the templates,
which may fail until the definitions exist. So Helm gets a copy of the chart without templates.
Helm also checks the values with this copy, which lacks the schemas that refer to the build host.
"""

import gzip
import io
import posixpath
import re
import tarfile
import zlib
from typing import Final

import yaml

from nodebake.builder.formats import values_schema

_MAX_BYTES: Final = 100 << 20  # unpacked; Helm 4 has the same limit (pkg/chart/loader/archive)
_SUBCHARTS: Final = re.compile(r"^(charts/[^/]+/)*")
_PACKED_SUBCHART: Final = re.compile(r"charts/[^._/][^/]*\.tgz")


class ChartSkeleton:
    """A packaged chart without templates.

    Attributes:
        archive: The reduced chart. Each file of crds/ contains only its index in `files`, because the original content
            may have lines that look like Helm's separators.
        files: The original contents of those files, including those of disabled subcharts.
        text: The names and contents of all original files, including the templates.
        metadata: Path -> content of each Chart.yaml, requirements.yaml and values.yaml. A packed subchart counts as a
            directory.
        has_schema: Whether the chart or a subchart has a values.schema.json.
        has_unsafe_schema: Whether `archive` has an empty schema instead of one of them.

    Raises:
        ValueError: The chart is damaged or too large, or a link leaves it.
    """

    def __init__(self, chart: bytes) -> None:
        self.files: list[bytes] = []
        self.text = ""
        self.metadata: dict[str, bytes] = {}
        self.has_schema = False
        self.has_unsafe_schema = False
        self._remaining_bytes = _MAX_BYTES
        try:
            self.archive = self._reduce(chart)
        except (OSError, EOFError, RecursionError, tarfile.TarError, zlib.error) as error:
            raise ValueError("the chart or a subchart is not a valid .tgz archive") from error

    @property
    def version(self) -> str:
        """The version in Chart.yaml, which Helm must have accepted."""
        return str(next(yaml.load_all(self.metadata["Chart.yaml"], yaml.BaseLoader))["version"])

    def selected(self, output: str) -> list[tuple[str, bytes]]:
        """Return path and content of the files in the output of `helm template --include-crds`, sorted by path."""
        contents = {str(index): content for index, content in enumerate(self.files)}
        listed = re.findall(r"(?m)^# Source: (.+)\n(\d+)$", output)
        return sorted((path, contents[index]) for path, index in listed if index in contents)

    def _reduce(self, chart: bytes, folder: str = "") -> bytes:
        unpacked = gzip.GzipFile(fileobj=io.BytesIO(chart)).read(self._remaining_bytes + 1)
        self._remaining_bytes -= len(unpacked)
        if self._remaining_bytes < 0:
            raise ValueError(f"the chart unpacks to more than {_MAX_BYTES >> 20} MiB")
        self.text += unpacked.decode("ascii", "ignore")
        reduced = io.BytesIO()
        with (
            tarfile.open(fileobj=io.BytesIO(unpacked), mode="r:") as source,
            tarfile.open(fileobj=reduced, mode="w:gz", compresslevel=1) as target,
        ):
            for member in source:
                path = posixpath.normpath(member.name.replace("\\", "/").partition("/")[2])
                path_in_chart = _SUBCHARTS.sub("", path)
                # A null byte would end the name in the copy, so Helm would see another file than _replace() does.
                if member.issparse() or member.size < 0 or "\0" in path:
                    raise ValueError("the chart contains a sparse or damaged file")
                if _leaves_chart(member):
                    raise ValueError(f"the link {member.name} leaves the chart")
                if member.isfile() and not path_in_chart.startswith("templates/"):
                    content = unpacked[member.offset_data : member.offset_data + member.size]
                    replacement = self._replace(path_in_chart, content, folder + path)
                    header = tarfile.TarInfo(f"chart/{path}")
                    header.size = len(replacement)
                    target.addfile(header, io.BytesIO(replacement))
        return reduced.getvalue()

    def _replace(self, path: str, content: bytes, full_path: str) -> bytes:
        if path in ("Chart.yaml", "requirements.yaml", "values.yaml"):
            self.metadata[full_path] = content
        if path.startswith("crds/"):
            self.files.append(content)
            return str(len(self.files) - 1).encode()
        if path == "values.schema.json":
            self.has_schema = True
            if values_schema.may_read_host(content):
                self.has_unsafe_schema = True
                return b"{}"
        return self._reduce(content, f"{full_path}/") if _PACKED_SUBCHART.fullmatch(path) else content


def _leaves_chart(member: tarfile.TarInfo) -> bool:
    """Return whether a member is a link out of the chart. Helm reads it as an empty file, but tar would create it."""
    start = posixpath.dirname(member.name) if member.issym() else ""
    target = posixpath.normpath(posixpath.join(start, member.linkname))
    return (member.issym() or member.islnk()) and target.partition("/")[0] != member.name.partition("/")[0]
