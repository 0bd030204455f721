"""Install this machine: check it, write the artifact's files, and start the services. Also roll an installation back.

The caller, first-boot or an older agent, has verified the manifest and mounted the first two layers.
"""
