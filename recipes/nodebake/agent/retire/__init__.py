"""Destroy the keys and the data of this machine, for `nodebake retire`."""
