"""Use doit (0.37) as the engine of builds. Only this package imports doit.

Three parts of doit are replaced:

- The command line belongs to builder/commands. site.py hands over to that package.
- State is committed while a build runs. doit's SQLite backend writes at exit, so SIGKILL would lose all of it.
- Files are compared by SHA-256, computed once per run. doit computes an MD5 for each task.
"""
