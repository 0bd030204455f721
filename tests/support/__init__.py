"""Helpers that tests share, in one package for each subject. The modules at the top serve many subjects."""
