# Every node may request a token for network-policies.service. This limit ends that access soon after a machine is denied.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: policy-token.nodebake.static.k8s.io
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: ["*"]
        resources: [serviceaccounts/token]
        resourceNames: [network-policies]
        operations: [CREATE]
  validations:
    - expression: request.userInfo.username != 'nodebake:network-policies' || object.spec.expirationSeconds <= 3600
      message: this token may be valid for one hour at most
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: policy-token.nodebake.static.k8s.io
spec:
  policyName: policy-token.nodebake.static.k8s.io
  validationActions: [Deny]
