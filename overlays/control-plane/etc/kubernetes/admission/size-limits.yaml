# Upper limits for the size of objects. Without them the token of one machine can fill etcd, which then refuses all writes.
# The API server reads this file itself: the limits hold from its start on, and nobody can delete them through the API.
# Sizes are bytes of the whole object as text, which is about the size of its JSON.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: small-objects.nodebake.static.k8s.io
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      # Kinds that machines, and service accounts with few rights, may create in any number. Real ones are below 3 kB.
      - apiGroups: [certificates.k8s.io]
        apiVersions: ["*"]
        resources: [certificatesigningrequests, podcertificaterequests]
        operations: [CREATE, UPDATE]
      - apiGroups: ["", events.k8s.io]
        apiVersions: ["*"]
        resources: [events]
        operations: [CREATE, UPDATE]
      - apiGroups: [coordination.k8s.io]
        apiVersions: ["*"]
        resources: [leases]
        operations: [CREATE, UPDATE]
      - apiGroups: [metallb.io]
        apiVersions: ["*"]
        resources: [configurationstates, configurationstates/status, servicel2statuses, servicel2statuses/status]
        operations: [CREATE, UPDATE]
  variables:
    - name: size
      expression: size(bytes('%s'.format([object])))
  validations:
    - expression: variables.size <= 16384
      messageExpression: "'the object has ' + string(variables.size) + ' bytes, the limit for its kind is 16384'"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: small-objects.nodebake.static.k8s.io
spec:
  policyName: small-objects.nodebake.static.k8s.io
  validationActions: [Deny]
---
# All other objects that a machine writes, such as its Node, its CSINode and the status of its pods.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: machines.nodebake.static.k8s.io
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: ["*"]
        apiVersions: ["*"]
        resources: ["*/*"]
        operations: [CREATE, UPDATE]
  matchConditions:
    - name: written-by-a-machine
      expression: request.userInfo.groups.exists(group, group in ['system:nodes', 'system:bootstrappers'])
  variables:
    - name: subresource
      expression: "has(request.subResource) ? request.subResource : ''"
    # A status update cannot change the spec, so ignore its size. The creator of a pod may have written a large spec.
    - name: written
      expression: >-
        variables.subresource == 'status' ? [object.metadata, has(object.status) ? object.status : null] : [object]
    # The creator's annotations and managedFields do not count either. Otherwise a large pod would never get a status.
    - name: annotations
      expression: >-
        object.metadata.?annotations.orValue({}) == oldObject.metadata.?annotations.orValue({})
        ? object.metadata.?annotations.orValue({}) : {}
    - name: managers
      expression: object.metadata.?managedFields.orValue([]).filter(entry, entry.?subresource.orValue('') != 'status')
    - name: ignored
      expression: >-
        variables.subresource == 'status' && request.resource.resource in ['pods', 'persistentvolumeclaims']
        ? size(bytes('%s%s'.format([dyn(variables.annotations), dyn(variables.managers)]))) : 0
    - name: size
      expression: size(bytes('%s'.format([variables.written]))) - variables.ignored
  validations:
    # A Node with 50 images and many volumes has about 40 kB.
    - expression: variables.size <= 131072
      messageExpression: "'the object has ' + string(variables.size) + ' bytes, the limit for machines is 131072'"
    # The API server lets a kubelet create any number of both kinds. Mirror pods are for static pods, which no machine has.
    # ResourceSlices come from device drivers, which have a service account.
    - expression: >-
        !(request.resource.resource in ['pods', 'resourceslices']) || variables.subresource != ''
        || request.operation != 'CREATE'
      messageExpression: "'machines may not create ' + request.resource.resource"
    # With a finalizer, an object outlives its deletion. Nobody could then end a flood by deleting the objects.
    - expression: >-
        object.?metadata.?finalizers.orValue([]).all(finalizer,
        oldObject != null && finalizer in oldObject.?metadata.?finalizers.orValue([]))
      message: machines may not add finalizers
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: machines.nodebake.static.k8s.io
spec:
  policyName: machines.nodebake.static.k8s.io
  validationActions: [Deny]
