# The API server validates resources against this schema. The operator parses them in
# operator/rollbook_operator/core/service_registrations.py.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serviceregistrations.rollbook.io
  labels:
    # The operator watches only CRDs with this label.
    app.kubernetes.io/part-of: rollbook
spec:
  group: rollbook.io
  scope: Namespaced
  names:
    kind: ServiceRegistration
    listKind: ServiceRegistrationList
    plural: serviceregistrations
    singular: serviceregistration
    shortNames: [svcreg]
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
          description: Name of the Rollbook service. Empty if the name comes from the pods' labels.
        - name: Pods
          type: integer
          jsonPath: .status.pods
          description: Number of pods that this resource registers.
        - name: Ready
          type: string
          jsonPath: '.status.conditions[?(@.type=="Ready")].status'
          description: Whether all selected pods were registered successfully.
        - name: Conflicted
          type: string
          jsonPath: '.status.conditions[?(@.type=="Conflicted")].status'
          description: Whether another source already registers some of the selected pods.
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
          description: ServiceRegistration registers the pods that match a label selector, without requiring annotations on them.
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
              description: The pods to register and their registration settings.
              required: [selector]
              properties:
                selector:
                  type: object
                  description: Label selector for the pods to register. It matches only pods in this resource's Kubernetes namespace.
                  x-kubernetes-map-type: atomic
                  x-kubernetes-validations:
                    - rule: "(has(self.matchLabels) && size(self.matchLabels) > 0) || (has(self.matchExpressions) && size(self.matchExpressions) > 0)"
                      message: "invalid spec.selector: must have at least one entry in matchLabels or matchExpressions, because an empty selector would match every pod"
                  properties:
                    matchLabels:
                      type: object
                      maxProperties: 32
                      additionalProperties:
                        type: string
                        maxLength: 63
                    matchExpressions:
                      type: array
                      maxItems: 16
                      items:
                        type: object
                        required: [key, operator]
                        x-kubernetes-validations:
                          - rule: "(self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values) > 0)"
                            message: "invalid spec.selector.matchExpressions[].values: must contain at least one value for In and NotIn, and must be empty for Exists and DoesNotExist"
                        properties:
                          key:
                            type: string
                            minLength: 1
                            maxLength: 317
                          operator:
                            type: string
                            enum: [In, NotIn, Exists, DoesNotExist]
                          values:
                            type: array
                            maxItems: 64
                            items:
                              type: string
                              maxLength: 63
                service:
                  type: string
                  description: Name of the Rollbook service in which to register the pods. Defaults to each pod's app.kubernetes.io/name label, or to its app label if that is missing.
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
                ports:
                  type: array
                  description: Ports to register. Each port becomes a separate instance. Defaults to the pod's TCP port if it declares exactly one.
                  minItems: 1
                  maxItems: 16
                  x-kubernetes-list-type: atomic
                  x-kubernetes-validations:
                    - rule: "size(self) == 1 || self.all(p, has(p.name))"
                      message: spec.ports[].name is required when there is more than one port
                    - rule: "self.all(p, self.exists_one(q, q.port == p.port)) && self.filter(p, has(p.name)).all(p, self.exists_one(q, has(q.name) && q.name == p.name))"
                      message: "invalid spec.ports: must not contain duplicate ports or names"
                  items:
                    type: object
                    required: [port]
                    properties:
                      name:
                        type: string
                        description: Name of the port. It is published in the instance metadata under the key port-name.
                        maxLength: 63
                        x-kubernetes-validations:
                          - rule: "self.matches('^[0-9A-Za-z][0-9A-Za-z._-]*$')"
                            message: "invalid spec.ports[].name: must be letters, digits, periods, underscores, or hyphens, starting with a letter or digit"
                      port:
                        x-kubernetes-int-or-string: true
                        maxLength: 63
                        description: Port number, or the name of a container port.
                        x-kubernetes-validations:
                          - rule: "type(self) == int ? (self >= 1 && self <= 65535) : self.matches('^[a-z0-9]([a-z0-9-]*[a-z0-9])?$') && !self.matches('^[0-9]+$')"
                            message: "invalid spec.ports[].port: must be a number between 1 and 65535, or the name of a container port"
                extraServices:
                  type: array
                  description: Additional services in which to register the pods. They inherit all other settings from the main service.
                  maxItems: 32
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [service]
                  items:
                    type: object
                    required: [service]
                    properties:
                      service:
                        type: string
                        description: Name of the service, written as name, namespace/name, group@@name, or namespace/group@@name.
                        minLength: 1
                        maxLength: 771
                      port:
                        x-kubernetes-int-or-string: true
                        maxLength: 63
                        description: Port number, or the name of a container port. Defaults to the ports of the main service.
                        x-kubernetes-validations:
                          - rule: "type(self) == int ? (self >= 1 && self <= 65535) : self.matches('^[a-z0-9]([a-z0-9-]*[a-z0-9])?$') && !self.matches('^[0-9]+$')"
                            message: "invalid spec.extraServices[].port: must be a number between 1 and 65535, or the name of a container port"
                      metadata:
                        type: object
                        description: Key-value pairs that add to or override spec.metadata for this service.
                        maxProperties: 128
                        additionalProperties:
                          type: string
                          maxLength: 2048
                cluster:
                  type: string
                  description: Instance cluster that the pods belong to. Defaults to the zone of each pod's node.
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
                metadata:
                  type: object
                  description: Arbitrary key-value pairs that callers can read and filter on.
                  maxProperties: 1024
                  additionalProperties:
                    type: string
                    maxLength: 32768
                instanceId:
                  type: string
                  description: Template for the human-readable instance ID. It can contain the placeholders {service}, {port}, {pod}, {host}, {namespace}, and {node}.
                  default: "{service}:{port}:{pod}"
                  minLength: 1
                  maxLength: 256
                  x-kubernetes-validations:
                    - rule: "self.matches('^([^{}]|[{](service|port|pod|host|namespace|node)[}])*$')"
                      message: "invalid spec.instanceId: must be a template that uses only the placeholders {service}, {port}, {pod}, {host}, {namespace}, and {node}"
                preferredNetworks:
                  type: array
                  description: Networks in order of preference, for pods that have several IP addresses. The operator registers the address in the first matching network. By default, it registers the pod's first IPv4 address.
                  maxItems: 16
                  items:
                    type: string
                    maxLength: 64
                    x-kubernetes-validations:
                      - rule: "self.matches('^[0-9a-fA-F.:]+(/[0-9]{1,3})?$')"
                        message: "invalid spec.preferredNetworks[]: must be a network in CIDR notation, such as 10.0.0.0/8 or fd00::/8"
            status:
              type: object
              description: Observed state of the resource, as reported by the operator.
              properties:
                observedGeneration:
                  type: integer
                  format: int64
                  description: Generation of the spec that this status reflects.
                pods:
                  type: integer
                  description: Number of pods that this resource registers.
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
