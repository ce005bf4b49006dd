# What a node needs from the API server: permissions for kube-proxy, the DNS Service in front of the CoreDNS that
# runs on the machine itself, and a default StorageClass.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: "testbed:node-proxier"}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:node-proxier"}
subjects: [{kind: User, name: "system:kube-proxy", apiGroup: rbac.authorization.k8s.io}]
---
apiVersion: v1
kind: Service
metadata: {name: kube-dns, namespace: kube-system}
spec:
  clusterIP: 10.96.0.10
  ports:
    - {name: dns, port: 53, protocol: UDP, targetPort: @DNS_PORT@}
    - {name: dns-tcp, port: 53, protocol: TCP, targetPort: @DNS_PORT@}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: kube-dns-host, namespace: kube-system, labels: {kubernetes.io/service-name: kube-dns}}
addressType: IPv4
endpoints: [{addresses: ["@NODE_ADDRESS@"], conditions: {ready: true}}]
ports:
  - {name: dns, port: @DNS_PORT@, protocol: UDP}
  - {name: dns-tcp, port: @DNS_PORT@, protocol: TCP}
---
# clusters/provisioner.py creates the volumes of this class.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: testbed, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: testbed.rollbook.io/directory
