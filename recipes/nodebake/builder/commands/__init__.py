"""The commands of `doit` that are not build steps."""
