"""The parts that control planes and nodes share: a volume's directory, set-aside data, the calls and the tunnel."""
