"""The copy of the manual that each machine gets, because its operator may have no network."""

from nodebake.builder.model.files import File
from nodebake.builder.util.installation import RECIPES
from nodebake.protocol.paths import RUNBOOK

FOLDER = RECIPES / "docs"
# Machines that still run 0.4.0 name these pages in their reports, and so do the alerts that sites have copied from it.
_MERGED_PAGES = {
    "back-up-etcd": "back-up",
    "back-up-volumes": "back-up",
    "bring-a-machine-up-to-date": "replace-a-machine",
    "choose-an-interface-or-disk": "fix-an-installation",
    "free-up-disk-space": "fix-a-node",
    "free-up-space-in-etcd": "recover-etcd",
    "move-a-cluster": "maintain",
    "renew-certificates": "rotate-keys",
    "replace-a-data-disk": "replace-a-disk",
    "replace-a-mirrored-boot-disk": "replace-a-disk",
    "resolve-a-fork": "git-and-ci",
    "respond-to-a-machine-alert": "monitor",
    "restore-a-site": "restore-the-cluster",
    "restore-a-volume": "restore-an-application",
    "restore-etcd-from-a-backup": "restore-the-cluster",
    "retire-a-machine": "add-and-remove-machines",
    "rotate-cluster-keys": "rotate-keys",
    "send-logs-to-a-collector": "monitor",
    "set-up-a-backup-target": "back-up",
    "the-update-went-wrong": "roll-back",
    "unlock-an-encrypted-disk": "replace-a-disk",
    "update-the-operating-system": "update-the-cluster",
    "use-a-host-firewall": "networks",
}


def files() -> list[File]:
    """Return the pages, and links from their earlier names."""
    pages = [File(f"{RUNBOOK}/{page.name}", data=page.read_bytes()) for page in sorted(FOLDER.glob("*.md"))]
    return pages + [File(f"{RUNBOOK}/{old}.md", link=f"{new}.md") for old, new in _MERGED_PAGES.items()]
