"""Check the state of this machine, with one module for each check.

`status`, `health` and `diagnose` change nothing on the machine. They also work if files are missing or damaged, if
systemd is not running, or if the installation is incomplete. They report such a problem instead of a traceback.
"""
