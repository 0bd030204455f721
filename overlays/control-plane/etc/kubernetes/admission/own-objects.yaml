# Only control planes write Nodebake's ConfigMaps: the inventory, the applied objects, the rollout, the backup, and the kubelets' CA.
# Otherwise whoever may write ConfigMaps in kube-system could replay an old rollback, or block all later generations with
# `immutable`, a finalizer or an owner reference. The API server reads this file itself, so nobody can delete the policy.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: own-objects.nodebake.static.k8s.io
spec:
  failurePolicy: Fail
  matchConstraints:
    # Without resourceNames, because a request that deletes a collection has no name.
    resourceRules:
      - apiGroups: [""]
        apiVersions: ["*"]
        resources: [configmaps]
        operations: [CREATE, UPDATE, DELETE]
  matchConditions:
    - name: in-kube-system
      expression: request.namespace == 'kube-system'
    # Control planes issue certificates for these users with the CA's key. Administrators are nodebake:admin:NAME:KEY.
    - name: not-a-control-plane
      expression: "!(request.userInfo.username in ['nodebake:apply', 'nodebake:backup', 'nodebake:update', 'nodebake:rekey'])"
  variables:
    - name: name
      expression: "(request.operation == 'DELETE' ? oldObject : object).metadata.name"
  validations:
    # A migration of the storage format writes every object again, without a change.
    - expression: >-
        !(variables.name.startsWith('nodebake-') || variables.name == 'kubelet-serving-ca') ||
        (request.operation == 'UPDATE' && object == oldObject)
      reason: Forbidden
      message: only control planes may write this ConfigMap. To change the cluster, change the cluster file and update the cluster
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: own-objects.nodebake.static.k8s.io
spec:
  policyName: own-objects.nodebake.static.k8s.io
  validationActions: [Deny]
