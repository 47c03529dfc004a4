# The program `libevrpc`, for centers, and the library, as a base for images of your servers.
# In the root of a clone:
#   docker build -f config/deploy/Dockerfile -t libevrpc .

# This image has the compiler for the data plane.
FROM python:3.15 AS build

COPY setup.cfg setup.py pyproject.toml README.md LICENSE /src/
COPY libevrpc /src/libevrpc
COPY center /src/center
# Add the extras that your servers need, such as zk for ZooKeeper.
RUN pip wheel --wheel-dir /wheels '/src[crc,metrics]'

FROM python:3.15-slim

COPY --from=build /wheels /wheels
RUN pip install --no-cache-dir /wheels/*.whl \
    && groupadd --system --gid 999 libevrpc \
    && useradd --system --uid 999 --gid 999 libevrpc \
    && install -d -o libevrpc /var/lib/libevrpc

# Under runAsNonRoot, the kubelet refuses a user that is given by name (verifyRunAsNonRoot in
# Kubernetes' pkg/kubelet/kuberuntime).
USER 999:999
VOLUME /var/lib/libevrpc
ENV LIBEVRPC_CENTER_DATA_DIR=/var/lib/libevrpc/center \
    LIBEVRPC_SERVER_STATE_DIR=/var/lib/libevrpc/server \
    LIBEVRPC_CLIENT_STATE_DIR=/var/lib/libevrpc/client

# 8898: other centers; 8899: servers, clients, GET /health
EXPOSE 8898 8899
CMD ["libevrpc", "center", "--centers-list", "/etc/libevrpc/centers_list"]
