"""Download files over HTTP, with the build host's proxy and logins, and only from permitted hosts."""
