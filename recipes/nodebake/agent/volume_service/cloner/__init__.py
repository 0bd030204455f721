"""Clone volumes on their own disks, with a short pause of the containers that write to them."""
