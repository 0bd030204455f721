"""Choose the seeds of simulations. Each run has new ones, because a history that has passed finds nothing new."""

import os
import secrets

# pytest's worker processes inherit the variable.
SEED = int(os.environ.setdefault("SIMULATION_SEED", str(secrets.randbelow(10**12))))


def new_seeds(count: int, offset: int = 0) -> range:
    """Return consecutive seeds of this run. Tests with different offsets run different histories."""
    return range(SEED + offset, SEED + offset + count)
