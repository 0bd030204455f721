"""Obtain everything that upstream provides: releases, Go modules, Debian packages and container images."""
