"""Lab tests of installation media, the installer and first boot."""
