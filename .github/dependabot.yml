# Python packages are updated by workflows/dependencies.yml, because their pins must be resolved together.
version: 2
updates:
  - package-ecosystem: github-actions
    directories: [/, /.github/actions/*]
    schedule:
      interval: monthly
    cooldown:
      default-days: 7
    groups:
      actions:
        patterns: ["*"]
  - package-ecosystem: docker
    directory: /
    schedule:
      interval: weekly
    cooldown:
      default-days: 7
  # Two Go modules are omitted. tests/conformance/clients/go pins specific releases of the Nacos SDK, and
  # tests/cluster/testbed/etcd must have the same version as the chart's etcd.
  - package-ecosystem: gomod
    directories:
      - /tests/cluster/testbed/cert-manager
      - /tests/cluster/testbed/newest-etcd
      - /tests/conformance/clients/dubbo-go
      - /tests/conformance/clients/grpc-go
      - /tests/conformance/clients/kitex
      - /tests/replicas/guarantees/checker
    schedule:
      interval: monthly
    cooldown:
      default-days: 7
    groups:
      go:
        patterns: ["*"]
  - package-ecosystem: maven
    directories: [/tests/conformance/clients/*]
    # The tests need specific releases of nacos-client and Spring, and of the logging library that these use.
    allow:
      - dependency-name: com.alibaba.nacos:nacos-maintainer-client
      - dependency-name: io.grpc:*
      - dependency-name: org.apache.dubbo:*
      - dependency-name: org.apache.maven.plugins:*
    schedule:
      interval: monthly
    cooldown:
      default-days: 7
    groups:
      maven:
        patterns: ["*"]
  - package-ecosystem: npm
    directories:
      - /tests/conformance/clients/grpc-node
      - /tests/conformance/clients/node
      - /tests/console/oidc_provider
    schedule:
      interval: monthly
    cooldown:
      default-days: 7
    groups:
      npm:
        patterns: ["*"]
