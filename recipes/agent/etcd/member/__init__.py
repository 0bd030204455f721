"""Start etcd, but never create a second cluster while a member still has the data of the first cluster.

An etcd member with an empty data directory creates a new cluster if its flags say so, even if another member still has
data. So an empty member first asks the other initial members, on etcd's peer port. While it waits, it answers their
questions on the same port. There are four cases:

- Another member runs etcd. This member joins the running cluster if the cluster lists it as a member that has never
  started. One running member may have been off when this member started, so a majority must confirm the list, or no
  member may be off. A member that is not listed so removes its predecessor, and adds itself as a learner.
- All initial members are empty. They create a new cluster. Each member has a random number on its disk. The list of all
  members' numbers is the agreement, and every member stores it. A member starts etcd when it knows that a majority has
  stored the agreement. The ID of the new cluster is derived from the agreement, so etcd never accepts a member with
  other data. If a kubelet proves that the cluster has existed, they wait for `nodebake restore` instead.
- No majority can store an agreement any more. Either members lost their disks and have new numbers, or they stored
  different agreements because an operator ran `nodebake confirm-empty` on several machines. No member has started etcd
  with such an agreement, and none ever will. So the members make a new agreement.
- A member does not answer. It may have data, so the others wait for it, or for `nodebake confirm-empty`.

Members with data do the rest (heal.py). The leader promotes learners, and removes members that the newest roster lacks.
If so many members answer as empty that no majority is left, the member with the newest data restores its own database.
A restored member begins a new cluster alone. Members of the earlier cluster set their data aside, and join as empty.
"""
