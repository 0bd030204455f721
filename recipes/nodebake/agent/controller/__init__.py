"""The controller: applies the cluster's objects, approves CSRs, manages bootstrap tokens, and labels Nodes.

All control planes run the controller at the same time, without a leader. If two of them write the same object, the API
server accepts only the first write (compare-and-swap by resourceVersion).
"""
