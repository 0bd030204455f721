"""Helpers for tests of the content service, which distributes payloads and updates."""
