"""The entry point of nodebake-installer.service."""

from nodebake.installer.main import main

main()
