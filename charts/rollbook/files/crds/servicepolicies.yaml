# The API server validates resources against this schema. The operator parses them in
# operator/rollbook_operator/custom_resources/core/specs.py. The schema must accept everything that the data
# model accepts, which tests/unit/cli/manifests/test_round_trips.py checks.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: servicepolicies.rollbook.io
  labels:
    # The operator watches only CRDs with this label.
    app.kubernetes.io/part-of: rollbook
spec:
  group: rollbook.io
  scope: Namespaced
  names:
    kind: ServicePolicy
    listKind: ServicePolicyList
    plural: servicepolicies
    singular: servicepolicy
    shortNames: [svcpol]
    categories: [rollbook]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - name: Service
          type: string
          jsonPath: .spec.service
          description: Name of the Rollbook service.
        - name: Strategy
          type: string
          jsonPath: .spec.balancing.strategy
          description: Default load balancing strategy.
        - name: Threshold
          type: number
          jsonPath: .spec.protectThreshold
          description: Fraction of healthy instances at or below which callers also use unhealthy instances.
        - name: Ready
          type: string
          jsonPath: '.status.conditions[?(@.type=="Ready")].status'
          description: Whether the policy has been applied.
        - name: Reason
          type: string
          jsonPath: '.status.conditions[?(@.type=="Ready")].reason'
          description: Reason for the status of the Ready condition.
        - name: Message
          type: string
          jsonPath: '.status.conditions[?(@.type=="Ready")].message'
          description: Human-readable explanation of the Ready condition.
          priority: 1
        - name: Age
          type: date
          jsonPath: .metadata.creationTimestamp
          description: Time since the resource was created.
      schema:
        openAPIV3Schema:
          type: object
          description: ServicePolicy manages the settings of a Rollbook service. Changes take effect immediately in the registry, sidecars, and SDK clients.
          required: [spec]
          properties:
            apiVersion:
              type: string
            kind:
              type: string
            metadata:
              type: object
            spec:
              type: object
              description: The service to configure and its settings. Omitted settings use their defaults.
              required: [service]
              properties:
                service:
                  type: string
                  description: Name of the Rollbook service that the policy applies to.
                  minLength: 1
                  maxLength: 512
                  x-kubernetes-validations:
                    - rule: "!self.matches('[[:space:]/]') && !self.contains('@@') && self != '.' && self != '..'"
                      message: "invalid spec.service: must be 1 to 512 characters without whitespace, '/', or '@@', and must not be '.' or '..'"
                namespace:
                  type: string
                  description: Rollbook namespace of the service. Defaults to this resource's Kubernetes namespace, unless the kubernetesNamespaces chart value maps it to a different one.
                  maxLength: 128
                  x-kubernetes-validations:
                    - rule: "self.matches('^[0-9A-Za-z_-]+$')"
                      message: "invalid spec.namespace: must be 1 to 128 letters, digits, hyphens, or underscores"
                group:
                  type: string
                  description: Group that the service belongs to.
                  default: DEFAULT_GROUP
                  maxLength: 128
                  x-kubernetes-validations:
                    - rule: "self.matches('^[0-9A-Za-z_.:-]+$')"
                      message: "invalid spec.group: must be 1 to 128 letters, digits, hyphens, underscores, periods, or colons"
                protectThreshold:
                  type: number
                  description: When the fraction of healthy instances is at or below this threshold, callers also use unhealthy instances. Disabled by default.
                  minimum: 0
                  maximum: 1
                balancing:
                  type: object
                  description: Default load balancing settings. Callers can override them for each pick.
                  properties:
                    strategy:
                      type: string
                      description: Load balancing strategy, such as round-robin, least-connections, consistent-hash, or the name of a custom strategy.
                      maxLength: 63
                      x-kubernetes-validations:
                        - rule: "self.matches('^[a-z0-9]([a-z0-9-]*[a-z0-9])?$')"
                          message: "invalid spec.balancing.strategy: must be at most 63 lowercase letters, digits, or hyphens, starting and ending with a letter or digit"
                    preferZone:
                      type: number
                      description: Fraction of the total weight in the caller's zone that must be eligible for all traffic to stay in that zone. For Spring and Dubbo callers, all values above 0 have the same effect. A value of 0 disables zone preference.
                      minimum: 0
                      maximum: 1
                    slowStart:
                      type: string
                      description: Period over which a new instance ramps up to its full weight.
                      maxLength: 400
                      x-kubernetes-validations:
                        - rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h)$') && duration(self) <= duration('1h')"
                          message: "invalid spec.balancing.slowStart: must be a duration of at most 1h, such as 30s"
                    split:
                      type: array
                      description: Percentages of traffic for subsets of the instances. The remainder goes to the instances that match no selector.
                      maxItems: 8
                      x-kubernetes-validations:
                        - rule: "self.map(subset, double(subset.percent)).sum() <= 100.000000001"
                          message: "invalid spec.balancing.split: must be at most 100% in total"
                      items:
                        type: object
                        required: [selector, percent]
                        properties:
                          selector:
                            type: string
                            description: Metadata selector, such as version=v2. An instance belongs to the first subset that it matches.
                            minLength: 1
                            maxLength: 1024
                          percent:
                            type: number
                            description: Percentage of requests that the subset receives.
                            minimum: 0
                            maximum: 100
                proxy:
                  type: object
                  description: Settings for requests through a sidecar's proxy. They take precedence over the sidecar's own settings.
                  properties:
                    timeout:
                      type: string
                      description: How long each attempt waits for the response to start. A longer X-Rollbook-Deadline request header extends it.
                      maxLength: 400
                      x-kubernetes-validations:
                        - rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h)$') && duration(self) >= duration('100ms') && duration(self) <= duration('24h')"
                          message: "invalid spec.proxy.timeout: must be a duration between 100ms and 24h, such as 2m"
                    attempts:
                      type: integer
                      description: Maximum number of instances to try for each request. Set it to 1 to disable retries.
                      minimum: 1
                      maximum: 10
                check:
                  type: object
                  description: Default health check for the service's persistent instances. An instance's own check takes precedence.
                  x-kubernetes-validations:
                    - rule: "!self.timeout.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h)$') || !self.interval.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h)$') || duration(self.timeout) <= duration(self.interval)"
                      message: "invalid spec.check.timeout: must be no longer than spec.check.interval"
                  properties:
                    type:
                      type: string
                      description: Type of health check. A tcp check opens a connection. An http or https check sends a GET request and expects a status from 200 to 399. Use none to disable the check.
                      enum: [tcp, http, https, none]
                      default: tcp
                    path:
                      type: string
                      description: Request path for an http or https check.
                      default: /
                      maxLength: 1024
                      x-kubernetes-validations:
                        - rule: "self.matches('^/[!-\"$-~]*$')"
                          message: "invalid spec.check.path: must be a path that starts with '/' and contains only printable ASCII characters other than spaces and '#'"
                    port:
                      type: integer
                      description: Port to check. Defaults to the instance's port.
                      minimum: 1
                      maximum: 65535
                    interval:
                      type: string
                      description: Interval between checks.
                      default: 5s
                      maxLength: 400
                      x-kubernetes-validations:
                        - rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h)$') && duration(self) >= duration('500ms') && duration(self) <= duration('1h')"
                          message: "invalid spec.check.interval: must be a duration between 500ms and 1h, such as 5s"
                    timeout:
                      type: string
                      description: Timeout for each check. Must not exceed the interval.
                      default: 1s
                      maxLength: 400
                      x-kubernetes-validations:
                        - rule: "self.matches('^[0-9]+([.][0-9]+)?(ms|s|m|h)$') && self.matches('[1-9]')"
                          message: "invalid spec.check.timeout: must be a positive duration, such as 500ms or 1s"
                    failures:
                      type: integer
                      description: Number of consecutive failed checks after which the instance becomes unhealthy.
                      default: 3
                      minimum: 1
                      maximum: 100
                    successes:
                      type: integer
                      description: Number of consecutive successful checks after which the instance becomes healthy again.
                      default: 1
                      minimum: 1
                      maximum: 100
                metadata:
                  type: object
                  description: Arbitrary key-value pairs that describe the service.
                  maxProperties: 1024
                  additionalProperties:
                    type: string
                    maxLength: 32768
                  x-kubernetes-validations:
                    - rule: "!('rollbook.io/resource' in self)"
                      message: "invalid spec.metadata: the key rollbook.io/resource is reserved for the operator"
                ephemeral:
                  type: boolean
                  description: Service type that a Nacos client declared. Accepted so that you can apply exported manifests, but ignored by the operator.
                clusters:
                  type: object
                  description: Settings for individual instance clusters. Accepted so that you can apply exported manifests, but ignored by the operator.
                  x-kubernetes-preserve-unknown-fields: true
            status:
              type: object
              description: Observed state of the resource, as reported by the operator.
              properties:
                observedGeneration:
                  type: integer
                  format: int64
                  description: Generation of the spec that this status reflects.
                recordOwner:
                  type: object
                  description: Resource in another Kubernetes namespace that owns, or last owned, the record.
                  required: [record, namespace, name]
                  properties:
                    record:
                      type: string
                    namespace:
                      type: string
                    name:
                      type: string
                conditions:
                  type: array
                  maxItems: 8
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, lastTransitionTime, reason, message]
                    properties:
                      type:
                        type: string
                        maxLength: 316
                      status:
                        type: string
                        enum: ["True", "False", "Unknown"]
                      observedGeneration:
                        type: integer
                        format: int64
                      lastTransitionTime:
                        type: string
                        format: date-time
                      reason:
                        type: string
                        maxLength: 1024
                      message:
                        type: string
                        maxLength: 32768
