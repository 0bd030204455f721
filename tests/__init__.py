"""Nodebake's tests. Python runs this file before the tests import any module of Nodebake."""

import os
import sys

# Container images often set this variable. Each of the many runs of doit and the agent would compile all modules again.
if os.environ.pop("PYTHONDONTWRITEBYTECODE", None):
    sys.dont_write_bytecode = False
