"""Read and write Kubernetes objects and Helm's records in the same way on the build host and on machines."""
