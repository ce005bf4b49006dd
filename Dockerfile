# Builds the Rollbook images: `docker build --target registry|standalone|sidecar|operator .`
# This file uses no BuildKit features, so it also works with Buildah and Podman.
#
# Each image contains Python and a virtual environment with one component, the SDK, the common code, the CLI,
# and their hash-pinned dependencies. The images contain no build tools and no pip. Dependencies are installed
# before the source is copied, so their layers stay cached when the source changes.
#
# pip's cache stays in the build stages, so it does not need to be disabled.
# hadolint global ignore=DL3042
ARG BASE

# The Python and Debian versions are set only here. The base image has its own stage because Dependabot does not
# update ARG defaults. To build on another image, pass `--build-arg BASE=IMAGE`.
FROM python:3.15-slim-trixie AS default-base

# This stage provides the build tools. Neither they nor pip's cache end up in the final images.
FROM ${BASE:-default-base} AS tools
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore PYTHONDONTWRITEBYTECODE=1
WORKDIR /build
# Install the build backend named in pyproject.toml, pinned by hash like the other dependencies.
RUN printf '%s\n' \
      'hatchling==1.33.0 --hash=sha256:415290b84f464d2884303fca8974d38e7b85579069fab02a15db0828fbb1446d' \
      'packaging==26.4 --hash=sha256:81383611a09c1bc0b08b76e0fd5829d7c6824c65b27a6aee339da133f4233ea2' \
      'pathspec==1.1.1 --hash=sha256:a00ce642f577bf7f473932318056212bc4f8bfdf53128c78bbd5af0b9b20b189' \
      'pluggy==1.7.0 --hash=sha256:7dd7b0d8832ba3cb632c306926ded123429211b83641b35dc5c41ad2d34f9bec' \
      'tomlkit==0.15.3 --hash=sha256:a83ce6de3b648e68dd9b50aabadad749ba823eb58b1d026f3c0a283c4767a9c1' \
      'trove-classifiers==2026.9.21.13 --hash=sha256:8b1ff4f9c191b1040b71c37f1e445ab99732911e3cd91de52838453a854d7a17' \
      > backend.txt \
 && pip install --no-compile --require-hashes --only-binary :all: -r backend.txt \
 && python -m venv --without-pip /opt/rollbook

# The final images start from this stage. It removes pip so that packages cannot be installed at runtime.
FROM ${BASE:-default-base} AS base
RUN rm -rf /usr/local/bin/pip* /usr/local/bin/wheel /usr/local/lib/python3*/ensurepip \
      /usr/local/lib/python3*/site-packages/*
# `make images` sets these arguments.
ARG VERSION=unknown
ARG REVISION=unknown
LABEL org.opencontainers.image.vendor="Rollbook" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
ENV PATH=/opt/rollbook/bin:/usr/local/bin:/usr/bin:/bin \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1

# --- registry (this image also contains `rollbook-bridge`) ------------------------------------------------
FROM tools AS registry-build
COPY requirements/registry.txt ./requirements.txt
# The root filesystem is read-only at runtime, so compile the bytecode now and skip Python's staleness checks.
RUN pip --python /opt/rollbook/bin/python install --no-compile --require-hashes --only-binary :all: \
      -r requirements.txt \
 && find /opt/rollbook -type d -name tests -prune -exec rm -rf {} + \
 && python -m compileall -q --invalidation-mode unchecked-hash /opt/rollbook/lib
COPY pyproject.toml README.md LICENSE ./
COPY sdk ./sdk
COPY common ./common
COPY cli ./cli
COPY registry ./registry
COPY bridge ./bridge
# The wheel contains only these packages, because no other source was copied.
RUN pip wheel --no-deps --no-build-isolation -w dist . \
 && pip --python /opt/rollbook/bin/python install --no-compile --no-deps dist/*.whl \
 && find /opt/rollbook/bin ! -type d ! -name 'python*' ! -name rollbook ! -name rollbook-registry \
      ! -name rollbook-records ! -name rollbook-etcd ! -name rollbook-bridge -delete \
 && python -m compileall -q --invalidation-mode unchecked-hash /opt/rollbook/lib/python3*/site-packages/rollbook*

FROM base AS registry
LABEL org.opencontainers.image.title="rollbook-registry" \
      org.opencontainers.image.description="Rollbook service discovery and configuration server"
COPY --from=registry-build /opt/rollbook /opt/rollbook
# Import every module to verify that no dependency is missing. This also compiles the standard library modules
# that Rollbook uses, because the base image has no bytecode and a read-only filesystem cannot cache it. Skip
# the modules that need kubernetes or sqlglot, which only the operator image includes.
RUN PYTHONDONTWRITEBYTECODE='' python -c "import importlib, pkgutil; \
[importlib.import_module(m.name) for p in ('rollbook', 'rollbook_common', 'rollbook_cli', 'rollbook_registry', 'rollbook_bridge') \
for m in pkgutil.walk_packages(importlib.import_module(p).__path__, p + '.') if not m.name.endswith(('__main__', 'kubernetes_api', 'kubeconfig')) \
and not m.name.startswith('rollbook_cli.configs.sql')]"
# Use the C library's allocator, which returns more free memory to the operating system. A single live object
# pins a 1 MiB arena in Python's allocator, but only a 4 KiB page with malloc. See
# registry/rollbook_registry/runtime/heap_trimming.py.
ENV PYTHONMALLOC=malloc
USER 65532:65532
EXPOSE 8848 9848 7848
ENTRYPOINT ["rollbook-registry"]

# --- standalone (the registry as a replacement for a Nacos container in development and tests) ------------
FROM registry-build AS standalone-build
COPY requirements/standalone.txt ./requirements.txt
# Add the SQL parser, and reinstall the wheel to restore the command that the registry's stage deleted.
RUN pip --python /opt/rollbook/bin/python install --no-compile --require-hashes --only-binary :all: \
      -r requirements.txt \
 && pip --python /opt/rollbook/bin/python install --no-compile --force-reinstall --no-deps dist/*.whl \
 && find /opt/rollbook/bin ! -type d ! -name 'python*' ! -name rollbook ! -name rollbook-registry \
      ! -name rollbook-records ! -name rollbook-standalone -delete \
 && python -m compileall -q --invalidation-mode unchecked-hash /opt/rollbook/lib/python3*/site-packages/rollbook* \
      /opt/rollbook/lib/python3*/site-packages/sqlglot

FROM base AS standalone
LABEL org.opencontainers.image.title="rollbook-standalone" \
      org.opencontainers.image.description="Rollbook as a replacement for a Nacos container in development and tests"
# Health checks that were written for Nacos run curl or wget, and the check of the Host header reads the list of
# public suffixes. These packages are not pinned, because Debian removes a version when it publishes a security update.
# A new named volume inherits the mode of the data directory, so make it writable by whichever user `--user` selects.
# hadolint ignore=DL3008
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends curl publicsuffix wget \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin /var/cache/apt/archives/*.deb \
 && install -d -m 1777 /home/nacos/data
COPY --from=standalone-build /opt/rollbook /opt/rollbook
# Skip the modules that need kubernetes, which this image does not include.
RUN PYTHONDONTWRITEBYTECODE='' python -c "import importlib, pkgutil; \
[importlib.import_module(m.name) for p in ('rollbook', 'rollbook_common', 'rollbook_cli', 'rollbook_registry') \
for m in pkgutil.walk_packages(importlib.import_module(p).__path__, p + '.') \
if not m.name.endswith(('__main__', 'kubernetes_api', 'kubeconfig'))]"
# The registry's stage explains this setting.
ENV PYTHONMALLOC=malloc
# A password hash needs a buffer of 16 MiB. After freeing the first one, glibc would raise these thresholds and keep
# the next buffer forever. Setting them turns that adjustment off.
ENV MALLOC_MMAP_THRESHOLD_=1048576 MALLOC_TRIM_THRESHOLD_=1048576
# Entry points that were written for Nacos call one of these scripts, often by a relative path.
WORKDIR /home/nacos
RUN mkdir bin conf logs \
 && printf '%s\n' '#!/bin/sh' 'exec /opt/rollbook/bin/rollbook-standalone "$@"' > bin/docker-startup.sh \
 && chmod 755 bin/docker-startup.sh \
 && ln -s docker-startup.sh bin/startup.sh
# The server writes its port to this file, because the port can also come from a Java option or a mounted file.
ENV HEALTHCHECK_PORT_FILE=/dev/shm/rollbook-port
VOLUME /home/nacos/data
EXPOSE 8848 9848 7848 8080
# The short interval lets dependent containers start promptly. The start period allows for a long first import, and
# ends with the first successful check. The shell expands the port variables.
# hadolint ignore=DL3025
HEALTHCHECK --interval=2s --timeout=5s --start-period=10m --retries=10 \
  CMD port=$(cat "$HEALTHCHECK_PORT_FILE" || echo "${ROLLBOOK_HTTP_PORT:-${NACOS_APPLICATION_PORT:-8848}}") \
   && curl -fsS --noproxy '*' "http://127.0.0.1:$port/nacos/v1/console/health/readiness"
# There is no USER instruction, because only root can prepare a bind mount that root owns. The entry point switches
# to an unprivileged user before it starts the server.
ENTRYPOINT ["rollbook-standalone"]

# --- sidecar ----------------------------------------------------------------------------------------------
FROM tools AS sidecar-build
COPY requirements/sidecar.txt ./requirements.txt
RUN pip --python /opt/rollbook/bin/python install --no-compile --require-hashes --only-binary :all: \
      -r requirements.txt \
 && find /opt/rollbook -type d -name tests -prune -exec rm -rf {} + \
 && python -m compileall -q --invalidation-mode unchecked-hash /opt/rollbook/lib
COPY pyproject.toml README.md LICENSE ./
COPY sdk ./sdk
COPY common ./common
COPY cli ./cli
COPY sidecar ./sidecar
RUN pip wheel --no-deps --no-build-isolation -w dist . \
 && pip --python /opt/rollbook/bin/python install --no-compile --no-deps dist/*.whl \
 && find /opt/rollbook/bin ! -type d ! -name 'python*' ! -name rollbook ! -name rollbook-sidecar -delete \
 && python -m compileall -q --invalidation-mode unchecked-hash /opt/rollbook/lib/python3*/site-packages/rollbook*

FROM base AS sidecar
LABEL org.opencontainers.image.title="rollbook-sidecar" \
      org.opencontainers.image.description="Rollbook sidecar, which sends heartbeats and serves cached lookups"
COPY --from=sidecar-build /opt/rollbook /opt/rollbook
# Also skip the modules that need protobuf, which this image does not include.
RUN PYTHONDONTWRITEBYTECODE='' python -c "import importlib, pkgutil; \
[importlib.import_module(m.name) for p in ('rollbook', 'rollbook_common', 'rollbook_cli', 'rollbook_sidecar') \
for m in pkgutil.walk_packages(importlib.import_module(p).__path__, p + '.') \
if not m.name.endswith(('__main__', 'kubernetes_api', 'kubeconfig')) \
and not m.name.startswith(('rollbook_common.nacos', 'rollbook_cli.configs.sql'))]"
USER 65532:65532
EXPOSE 8849 8850
ENTRYPOINT ["rollbook-sidecar"]

# --- operator (this image also contains `rollbook-webhook`) -----------------------------------------------
FROM tools AS operator-build
COPY requirements/operator.txt ./requirements.txt
RUN pip --python /opt/rollbook/bin/python install --no-compile --require-hashes --only-binary :all: \
      -r requirements.txt \
 && find /opt/rollbook -type d -name tests -prune -exec rm -rf {} + \
 && python -m compileall -q --invalidation-mode unchecked-hash /opt/rollbook/lib
COPY pyproject.toml README.md LICENSE ./
COPY sdk ./sdk
COPY common ./common
COPY cli ./cli
COPY operator ./operator
RUN pip wheel --no-deps --no-build-isolation -w dist . \
 && pip --python /opt/rollbook/bin/python install --no-compile --no-deps dist/*.whl \
 && find /opt/rollbook/bin ! -type d ! -name 'python*' ! -name rollbook ! -name rollbook-operator ! -name rollbook-webhook -delete \
 && python -m compileall -q --invalidation-mode unchecked-hash /opt/rollbook/lib/python3*/site-packages/rollbook*

FROM base AS operator
LABEL org.opencontainers.image.title="rollbook-operator" \
      org.opencontainers.image.description="Rollbook operator and admission webhook"
COPY --from=operator-build /opt/rollbook /opt/rollbook
# Skip the modules that need hpack or protobuf, which this image does not include.
RUN PYTHONDONTWRITEBYTECODE='' python -c "import importlib, pkgutil; \
[importlib.import_module(m.name) for p in ('rollbook', 'rollbook_common', 'rollbook_cli', 'rollbook_operator') \
for m in pkgutil.walk_packages(importlib.import_module(p).__path__, p + '.') if not m.name.endswith('__main__') \
and not m.name.startswith(('rollbook_common.grpc', 'rollbook_common.nacos'))]"
# The root filesystem is read-only, and the CLI needs a temporary file to import from a pipe.
ENV TMPDIR=/dev/shm
USER 65532:65532
EXPOSE 8080 8081 9443
ENTRYPOINT ["rollbook-operator"]
