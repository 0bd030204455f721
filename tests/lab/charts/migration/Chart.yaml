apiVersion: v2
name: migration
description: Before an upgrade, a hook changes the database of bank.py, which is not a part of the release.
version: 1.0.0
