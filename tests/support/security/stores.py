"""Read the encrypted secret store of a built site."""

from pathlib import Path

from nodebake.builder.credentials import site_key
from nodebake.builder.credentials.encryption import EncryptedFiles
from nodebake.builder.credentials.store_key import Key


def key_of(store: Path) -> Path:
    """Return the file with the site key of a store that is next to its cluster file."""
    cluster_id = store.with_name(store.name.replace(".yaml.secrets", ".id")).read_text()
    [file] = site_key.directory().glob(f"*-{cluster_id[:16]}.key")
    return file


def files_in(store: Path) -> dict[str, bytes]:
    """Return name -> content of the files in such a store."""
    return EncryptedFiles(store, Key(key_of(store))).contents()
