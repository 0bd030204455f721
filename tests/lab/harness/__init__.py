"""The lab's machinery: containers, virtual machines, the switch, and helpers for whole clusters."""
