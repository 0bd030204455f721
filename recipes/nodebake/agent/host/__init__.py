"""The machine that the agent runs on: files, programs, systemd, identity and logging."""
