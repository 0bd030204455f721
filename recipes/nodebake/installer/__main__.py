"""The entry point of nodebake-installer.service."""

from recipes.installer.main import main

main()
