"""Lab tests of components, packages and their downloads."""
