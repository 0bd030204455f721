"""The part of a plan that names the changes to Kubernetes objects and Helm releases."""
