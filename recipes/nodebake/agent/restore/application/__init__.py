"""Bring back one namespace from one restore point: its objects, Helm releases and data. main.py has the steps."""
