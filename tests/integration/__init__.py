"""Tests that combine real programs, in one package for each subject."""
