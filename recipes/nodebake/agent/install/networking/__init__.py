"""Apply and check the network settings of a running machine."""
