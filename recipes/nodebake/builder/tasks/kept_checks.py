"""Keep the check of objects and charts between runs of `doit validate` and `doit export`, which have no secret store.

The notes contain rendered Secrets. So they stay out of the cache, which sites share, and only get their key from it.
"""

from contextlib import suppress
from typing import Final

from nodebake.builder.checks.objects import controller_images
from nodebake.builder.checks.trial_install.charts import Examination, Materials
from nodebake.builder.model.site_files import StoredPath
from nodebake.builder.site import inputs
from nodebake.builder.site.context import Build
from nodebake.builder.site.fingerprint import digest
from nodebake.builder.tasks.steps.charts import examine, inputs_of_server
from nodebake.builder.util import text_files
from nodebake.builder.util.errors import BakeError

_RESULT: Final = "result"  # the name of the note with _all_inputs() and the Examination


def recall_or_examine(build: Build, materials: Materials) -> Examination:
    """Return the last result if no input has changed. Otherwise check the changed parts, as a build does."""
    notes = materials.notes
    key = _key(build, materials)
    notes.read(build.paths.kept_checks, key)
    current = _all_inputs(build, materials)
    checked, result = notes.earlier.pop(_RESULT, (None, None))
    if checked == current:
        examination = Examination.from_json(result)
        build.host.progress.note("The objects and charts are unchanged since their last check")
        if materials.charts:
            build.host.progress.note(examination.describe_images())
        return examination
    examination = examine(build, materials)
    if _all_inputs(build, materials) == current:  # the check reads the manifests again, and may have seen an edit
        notes.used = {**notes.used, _RESULT: (current, examination)}  # other sites share the old dictionary
        with suppress(OSError, BakeError):  # a pipeline may validate a read-only site
            notes.write(build.paths.kept_checks, key)
    return examination


def _key(build: Build, materials: Materials) -> bytes:
    """Return the key of the notes. The cache's key alone must not reveal a file that only the secret store has."""
    stored = [file.path.stored for file in build.cluster.named_files if isinstance(file.path, StoredPath)]
    parts = {"code": build.code, "programs": materials.programs, "stored files": stored, **inputs_of_server(build)}
    return bytes.fromhex(build.host.cache.mac("checks", digest(parts)))


def _all_inputs(build: Build, materials: Materials) -> str:
    """Return a digest of everything else that the check can read."""
    parts = {
        "cluster": build.cluster,
        "objects": [text_files.read(file.path, "the manifest") for file in build.cluster.extra_objects],
        "charts": materials.charts,
        "definitions": materials.definitions,
        "images": inputs.image_stamps(build.cluster),
        "overlays": inputs.digest_of_overlays("."),
        "accepted": sorted(build.host.accepted),
        "rehearsed": build.host.choices.section(controller_images.SECTION),
    }
    return digest(parts)
