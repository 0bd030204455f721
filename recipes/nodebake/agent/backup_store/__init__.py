"""The backup target: its restic repositories, their index and retention, and the lease for writing there."""
