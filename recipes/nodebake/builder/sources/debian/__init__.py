"""Get programs and libraries from Debian's packages."""
