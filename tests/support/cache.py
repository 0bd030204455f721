"""Locate the cache that the tests of all clones share.

Tests damage and forge cached files, so they never use the cache of real builds. The name has the user's ID, because
sudo may keep HOME.
"""

import os

from nodebake.builder.site.shared_cache import default_cache

TEST_CACHE = default_cache().with_name(f"nodebake-tests-{os.geteuid()}")  # can stand in for a build directory
DOWNLOADS = TEST_CACHE / "downloads"
