"""Start, join and repair this machine's etcd member. recipes/docs/recover-etcd.md has the procedures.

decide.py has every automatic decision, and recovery.py those of `nodebake recover`. Both are pure functions of the
states in state.py, which the etcd machines send to each other.
"""
