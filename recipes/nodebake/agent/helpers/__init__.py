"""Small programs that systemd units run before or beside a daemon."""
