site_name: Rollbook
site_description: A Nacos-compatible service discovery and configuration server for Kubernetes
site_dir: build/site
exclude_docs: figures/

theme:
  name: material
  font: false
  features: [navigation.footer, navigation.sections, search.highlight]

markdown_extensions:
  - toc:
      permalink: true
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

# `make docs` builds in strict mode, which turns these warnings into errors.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Getting started:
      - getting-started/local.md
      - getting-started/kubernetes.md
  - Concepts:
      - concepts/overview.md
      - concepts/services.md
      - concepts/health.md
      - concepts/draining.md
      - concepts/consistency.md
      - concepts/configurations.md
      - concepts/load-balancing.md
  - Guides:
      - guides/install.md
      - guides/register-pods.md
      - guides/call-services.md
      - guides/configurations.md
      - guides/outside-kubernetes.md
      - guides/spring-boot-and-dubbo.md
      - guides/migrate-from-nacos.md
      - guides/manifests.md
      - guides/console.md
      - guides/high-availability.md
      - guides/tls.md
      - guides/access-control.md
      - guides/monitoring.md
      - guides/backup-and-restore.md
      - guides/upgrading.md
      - guides/troubleshooting.md
  - Reference:
      - reference/annotations.md
      - reference/custom-resources.md
      - reference/kubernetes-services.md
      - reference/http-api.md
      - reference/sidecar-api.md
      - reference/xds.md
      - reference/nacos-compatibility.md
      - reference/bridge.md
      - reference/cli.md
      - reference/sdk.md
      - reference/settings.md
      - reference/metrics.md
      - reference/limits.md
      - reference/benchmarks.md
  - Development:
      - development/architecture.md
      - development/replication.md
      - development/testing.md
