"""Copy a seed's manifest and documents if a trusted key has signed them. check-seed from trust.tar.gz runs this."""

from __future__ import annotations

import sys
from pathlib import Path

from nodebake.protocol.artifacts import manifest, media
from nodebake.protocol.errors import InstallError
from nodebake.protocol.exit_codes import ExitCode


def main(keys: Path, seed: Path, target: Path) -> int:
    """Return the exit code for check-seed, and print the reason for a refusal. All arguments are folders."""
    try:
        signed = media.seed_manifest(seed)
        key = manifest.claimed_key(signed)
        if key not in map(Path.read_bytes, keys.glob("*.pub")):
            print("the seed on the volume cidata is not signed by a key that this system trusts")
            return ExitCode.BAD_SIGNATURE
        documents = media.read_documents(seed, manifest.verify(signed, manifest.ManifestKind.SEED, key))
    except InstallError as error:
        print(error.problem.removeprefix("cannot accept "))
        return error.exit_code if error.exit_code is ExitCode.UNKNOWN_FORMAT else ExitCode.BAD_SIGNATURE
    except OSError as error:
        print(error)
        return ExitCode.BAD_SIGNATURE
    for name, content in {manifest.FILE_NAME: signed, **documents}.items():
        (target / name).write_bytes(content)
    return 0


if __name__ == "__main__":
    sys.exit(main(*map(Path, sys.argv[1:])))
