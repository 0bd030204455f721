apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: ValidatingAdmissionPolicy
    configuration:
      apiVersion: apiserver.config.k8s.io/v1
      kind: ValidatingAdmissionPolicyConfiguration
      staticManifestsDir: /etc/kubernetes/admission
  # This plugin ignores the API group events.k8s.io. There, the policy nodebake-too-many-events limits machines.
  - name: EventRateLimit
    configuration:
      apiVersion: eventratelimit.admission.k8s.io/v1alpha1
      kind: Configuration
      limits:
        # Enough for Events of 5,000 nodes. The other limits stop one namespace or object that creates too many.
        - type: Server
          qps: 2000
          burst: 10000
        - type: Namespace
          qps: 500
          burst: 5000
          cacheSize: 1000
        # An Event has at most 16 kB and is deleted after an hour. So a user stores at most 0.62 GB through each API server.
        # Each API server counts alone, and a worker has two users that may write Events: its kubelet and MetalLB's speaker.
        - type: User
          qps: 10
          burst: 2000
          cacheSize: 10000
        - type: SourceAndObject
          qps: 5
          burst: 50
          cacheSize: 20000
  - name: PodSecurity
    configuration:
      apiVersion: pod-security.admission.config.k8s.io/v1
      kind: PodSecurityConfiguration
      # For namespaces without their own labels pod-security.kubernetes.io/*.
      defaults: {"audit": "restricted", "enforce": "baseline", "warn": "restricted"}
      exemptions: {"namespaces": ["kube-system"]}
