"""Adapt doit (0.37) to Nodebake. Only this package and dodo.py know doit.

Four parts of doit are replaced:

- The main program has Nodebake's commands, help and version.
- State is committed while a build runs. doit's SQLite backend writes at exit, so SIGKILL would lose all of it.
- Files are compared by SHA-256, computed once per run. doit computes an MD5 for each task.
- Errors that the user can correct are printed without a traceback.
"""
