apiVersion: v2
name: notes
description: An application with PostgreSQL. Before an upgrade, one hook dumps the database, and another runs golang-migrate.
version: 1.0.0
