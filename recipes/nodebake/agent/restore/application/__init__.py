"""Bring back one namespace from one moment: its objects, its Helm releases and its data. main.py has the steps."""
