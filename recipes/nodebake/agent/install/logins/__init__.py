"""Keep the administrators' accounts, their SSH keys and the console password up to date."""
