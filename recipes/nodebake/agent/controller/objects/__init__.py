"""Write single Kubernetes objects safely, and keep the records of applied objects and their earlier forms."""
