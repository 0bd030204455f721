"""A site's state on the build host: its identity, history, locked versions and build folder."""
