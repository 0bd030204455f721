"""Nodebake: three programs (builder, installer, agent) that share `protocol`, and never import each other."""
