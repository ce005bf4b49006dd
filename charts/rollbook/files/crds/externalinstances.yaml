# The API server validates resources against this schema. The operator parses them in
# operator/rollbook_operator/custom_resources/core/specs.py. The schema must accept everything that the data
# model accepts, which tests/unit/cli/manifests/test_round_trips.py checks.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: externalinstances.rollbook.io
  labels:
    # The operator watches only CRDs with this label.
    app.kubernetes.io/part-of: rollbook
spec:
  group: rollbook.io
  scope: Namespaced
  names:
    kind: ExternalInstance
    listKind: ExternalInstanceList
    plural: externalinstances
    singular: externalinstance
    shortNames: [extinst]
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
        - name: Address
          type: string
          jsonPath: .status.address
          description: Address and port of the instance.
        - name: Ready
          type: string
          jsonPath: '.status.conditions[?(@.type=="Ready")].status'
          description: Whether the instance is registered.
        - name: Healthy
          type: string
          jsonPath: '.status.conditions[?(@.type=="Healthy")].status'
          description: Result of the registry's health checks.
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
          description: ExternalInstance registers an endpoint outside the Kubernetes cluster, such as a database. The registry checks its health and keeps it registered until this resource is deleted.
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
              description: The endpoint to register and its registration settings.
              required: [service, ip, port]
              properties:
                service:
                  type: string
                  description: Name of the Rollbook service in which to register the instance.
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
                ip:
                  type: string
                  description: IPv4 address, IPv6 address, or host name of the instance.
                  minLength: 1
                  maxLength: 254
                  x-kubernetes-validations:
                    - rule: "self.matches('^[0-9A-Za-z]([0-9A-Za-z_.-]*[0-9A-Za-z])?[.]?$') || self.matches('^[0-9a-fA-F:.]*:[0-9a-fA-F:.]*(%[0-9A-Za-z_.-]+)?$')"
                      message: "invalid spec.ip: must be an IPv4 address, an IPv6 address, or a host name"
                port:
                  type: integer
                  description: Port that the instance listens on, or 0 if it does not listen.
                  minimum: 0
                  maximum: 65535
                cluster:
                  type: string
                  default: DEFAULT
                  description: Instance cluster that the instance belongs to, usually an availability zone.
                  maxLength: 64
                  x-kubernetes-validations:
                    - rule: "self.matches('^[0-9A-Za-z-]+$')"
                      message: "invalid spec.cluster: must be 1 to 64 letters, digits, or hyphens"
                weight:
                  type: number
                  description: Relative share of traffic. An instance with weight 0 receives no requests.
                  default: 1
                  minimum: 0
                  maximum: 10000
                enabled:
                  type: boolean
                  description: Whether the instance is allowed to receive traffic.
                  default: true
                alive:
                  type: boolean
                  description: Whether the instance is healthy until its first health check, or permanently if the check type is none. Defaults to true.
                metadata:
                  type: object
                  description: Arbitrary key-value pairs that callers can read and filter on.
                  maxProperties: 1024
                  additionalProperties:
                    type: string
                    maxLength: 32768
                  x-kubernetes-validations:
                    - rule: "!('rollbook.io/resource' in self)"
                      message: "invalid spec.metadata: the key rollbook.io/resource is reserved for the operator"
                check:
                  type: object
                  description: Health check that the registry runs against the instance. Defaults to the check in the service's policy, or to the registry's default check if the policy has none.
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
            status:
              type: object
              description: Observed state of the resource, as reported by the operator.
              properties:
                observedGeneration:
                  type: integer
                  format: int64
                  description: Generation of the spec that this status reflects.
                address:
                  type: string
                  description: Address and port of the instance.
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
