"""Checks that stop a build: for missing parts, misplaced secrets, and changes that a running cluster cannot apply."""
