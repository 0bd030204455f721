"""Lab tests of disk encryption, mirrors and erasure."""
