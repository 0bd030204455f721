# Log who did what, but not the contents of Secrets, nor requests that anybody can send in any number.
#
# The first matching rule decides, before the answer is known: a rejected request is logged like any other. So a request
# for which no right is needed is not logged, and a machine's requests are logged without their bodies. A request whose
# authentication failed has no group, so it is logged only if it asks for a Secret. nodebake-audit.service keeps a copy
# of this log that rejected requests cannot flush.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages:
  - RequestReceived
omitManagedFields: true
rules:
  # Health, API discovery, and users' questions about their own identity and rights.
  - level: None
    nonResourceURLs:
      - /healthz*
      - /livez*
      - /readyz*
      - /version*
      - /openapi/*
      - /metrics
      - /api
      - /api/*
      - /apis
      - /apis/*
  - level: None
    resources:
      - group: authentication.k8s.io
        resources: [selfsubjectreviews]
      - group: authorization.k8s.io
        resources: [selfsubjectaccessreviews, selfsubjectrulesreviews]
  - level: None
    resources:
      - group: ""
        resources: [events]
      - group: events.k8s.io
        resources: [events]
      - group: coordination.k8s.io
        resources: [leases]
  # Control planes read the state of the last rollout every few seconds.
  - level: None
    users: [nodebake:update]
    verbs: [get]
    resources:
      - group: ""
        resources: [configmaps, nodes]
  # Access to containers, pods and kubelets. The API server calls some of these requests "get".
  - level: Metadata
    userGroups: [system:authenticated]
    resources:
      - group: ""
        resources:
          - pods/exec
          - pods/attach
          - pods/portforward
          - pods/proxy
          - services/proxy
          - nodes/proxy
  # The accounts of the API server and the controller-manager that read every kind of object, or bootstrap tokens.
  - level: None
    users:
      - system:apiserver
      - system:kube-controller-manager
      - system:serviceaccount:kube-system:bootstrap-signer
      - system:serviceaccount:kube-system:generic-garbage-collector
      - system:serviceaccount:kube-system:namespace-controller
      - system:serviceaccount:kube-system:resourcequota-controller
      - system:serviceaccount:kube-system:token-cleaner
    verbs: [get, list, watch]
  # A kubelet watches each Secret of its pods: one line for a watch is enough.
  - level: Metadata
    userGroups: [system:nodes]
    omitStages: [ResponseStarted]
    resources:
      - group: ""
        resources: [secrets]
  # All other users that read or write a Secret.
  - level: Metadata
    resources:
      - group: ""
        resources: [secrets, serviceaccounts/token]
      - group: authentication.k8s.io
        resources: [tokenreviews]
  # Machines and controllers read constantly, and report status.
  - level: None
    userGroups: [system:nodes, system:bootstrappers, "system:serviceaccounts:kube-system"]
    verbs: [get, list, watch]
  - level: None
    users: [system:kube-scheduler]
    verbs: [get, list, watch]
  - level: None
    userGroups: [system:nodes]
    verbs: [update, patch]
    resources:
      - group: ""
        resources: [nodes/status, pods/status]
  - level: Metadata
    userGroups: [system:authenticated]
    resources:
      - group: ""
        resources: [configmaps]
  - level: None
    userGroups: [system:serviceaccounts]
    verbs: [get, list, watch]
  # A certificate request is logged with its contents when it is approved.
  - level: Metadata
    userGroups: [system:nodes, system:bootstrappers]
  # Changes of rights, and approvals of node certificates.
  - level: RequestResponse
    userGroups: [system:authenticated]
    verbs: [create, update, patch, delete, deletecollection]
    resources:
      - group: rbac.authorization.k8s.io
      - group: certificates.k8s.io
      - group: admissionregistration.k8s.io
  - level: Request
    userGroups: [system:authenticated]
    verbs: [create, update, patch, delete, deletecollection]
    resources:
      - group: ""
        resources: [nodes, namespaces, serviceaccounts, persistentvolumes]
      - group: policy
      - group: storage.k8s.io
  - level: Metadata
    userGroups: [system:authenticated]
