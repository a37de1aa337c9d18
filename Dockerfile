# Builds the node image and the load test image. Neither contains a compiler or pip's cache, and both can run with a
# read-only root file system.
#
#     docker build -t kvstore:local .
#     docker build --target loadtest -t kvstore-loadtest:local .
#
# PYTHON_IMAGE is the base image of all stages. The PIP_* arguments are for networks that need their own package index,
# and only the builder stages see them. BuildKit is not required.
# See docs/guides/production.md#a-local-cluster-in-containers.
ARG PYTHON_IMAGE=python:3.14-slim

# -- builder: a virtual environment with kvstore and its dependencies, pinned to the versions that the tests use
FROM ${PYTHON_IMAGE} AS builder
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
RUN python -m venv /opt/kvstore
ENV PATH=/opt/kvstore/bin:${PATH}
WORKDIR /source
# Install the dependencies before copying the source, so that a code change does not invalidate their cached layer.
COPY pyproject.toml constraints.txt ./
RUN python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"], sep="\n")' \
      > needed.txt \
    && pip install -c constraints.txt -r needed.txt
COPY README.md LICENSE ./
COPY deploy/build_backend.py deploy/build_backend.py
COPY storage storage
COPY cluster cluster
COPY kvstore kvstore
COPY cli cli
COPY loadtests/loadtest loadtests/loadtest
RUN pip install --no-deps . && pip check

# -- runtime: the node
FROM ${PYTHON_IMAGE} AS runtime
# The user is numeric, so that a container runtime can verify that it is not root without reading /etc/passwd. A new
# volume inherits the owner of the directory on which it is mounted.
RUN mkdir -m 700 /data /secret /backups && chown 10001:10001 /data /secret /backups
COPY --from=builder /opt/kvstore /opt/kvstore
ENV PATH=/opt/kvstore/bin:${PATH} \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    KVSTORE_DATA=/data \
    KVSTORE_HTTP=0.0.0.0:7001
USER 10001:10001
WORKDIR /data
EXPOSE 7001 7101
# `kvstore health` starts in about a tenth of a second, and contacts only this node.
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s --retries=3 \
    CMD ["kvstore", "health", "--endpoints", "http://127.0.0.1:7001"]
ENTRYPOINT ["kvstore"]
CMD ["serve"]

# -- loadtest: the runtime image plus Locust and the load test
FROM builder AS loadtest-builder
RUN pip install -c constraints.txt locust pygal && pip check

FROM runtime AS loadtest
COPY --from=loadtest-builder /opt/kvstore /opt/kvstore
COPY loadtests/locustfile.py /opt/loadtest/loadtests/
WORKDIR /opt/loadtest
HEALTHCHECK NONE
ENTRYPOINT ["locust", "-f", "loadtests/locustfile.py"]
CMD []

# -- default: the node again, because a build without --target builds the last stage
FROM runtime AS default
