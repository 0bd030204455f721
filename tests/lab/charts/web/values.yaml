message: old
image: lab.local/busybox:1
# With any other port, the pod never becomes ready.
port: 8080
# A label in the selectors of the Service and the Deployment. The Deployment's selector is immutable.
tier: web
# If false, the Pod Security level `restricted` refuses the pod.
restricted: false
# If set, the server is ready for this number of seconds, and then exits.
crashAfter: 0
