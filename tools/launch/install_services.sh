#!/usr/bin/env bash
# Install the programs that some tests and comparisons use; starts no daemon.
# Usage: tools/launch/install_services.sh [--missing]   (--missing: only name the missing Debian packages)
set -euo pipefail

# One line each: package, and what needs it. ZooKeeper is run from its library's jar, which
# brings neither a daemon nor a desktop's Java.
packages=(
  libzookeeper-java     # ZooKeeper: unit_test/support/services.py, tools/measure/coordination.py
  default-jre-headless  # runs it
  etcd-server           # etcd: the same two, and unit_test/faults/kubernetes
  g++                   # mprpc's peer in C++: unit_test/interop/mprpc
  protobuf-compiler     # its messages
  libprotobuf-dev
  libzookeeper-mt-dev   # its registry
  golang-go             # TinyRPC's peer in Go: unit_test/interop/go (70 MB to load, 450 MB on disk)
  mariadb-server-core   # the database of Lars and of stored values: unit_test/lars, unit_test/server/keys
  postgresql            # the database of the recipes and of stored values: unit_test/docs, unit_test/server/keys
  postgresql-common     # named so that its units are disabled
  musl-tools            # builds the data plane against musl: tools/checks/test_plane.sh
  openssl               # the commands of the manual: unit_test/docs
  curl
  iproute2              # networks of our own: unit_test/faults, tools/measure/faults.py
  iptables              # cuts between their hosts
  libfaketime           # wall clocks that jump: unit_test/faults/test_clock.py
  chromium-driver       # the pages in a browser: unit_test/center/test_cluster_page.py
  fonts-dejavu-core
  libnss3-tools         # gives that browser a client certificate: unit_test/center/test_relay.py
  nginx                 # proxies in front of gRPC: unit_test/interop/test_proxies.py
  haproxy
  redis-server          # the rival of state by key: tools/bench/keys.py
  prometheus            # scrapes a cluster: unit_test/center/test_services.py
)
command -v npm >/dev/null || packages+=(npm)  # with Node, for its gRPC client: tools/launch/xds
services=$(cd "$(dirname "$0")/../.." && pwd)/.services

fail() { echo "make services: $*" >&2; exit 1; }

installed() { [ "$(dpkg-query -W -f '${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }

# Boot must not start them either. `disable` works without a running systemd, as in containers.
disable_units_of() {
  command -v systemctl >/dev/null || return 0
  local unit
  for unit in $(dpkg-query -L "$1" | sed -n 's,.*/systemd/system/\([^/]*\.service\)$,\1,p'); do
    echo "leaving $unit disabled"
    systemctl --quiet disable "$unit" || fail "cannot disable $unit, which $1 brought"
  done
}

from_conda_forge() {
  command -v micromamba >/dev/null &&
    timeout 300 micromamba create -q -y -p "$1" --override-channels -c conda-forge "${@:2}"
}

# Debian has no Consul. Its tests are skipped without it, so a failure here ends nothing.
install_consul() {
  local prefix=$services/consul  # tools/launch/consul.py looks here
  if [ -x "$prefix/bin/consul" ]; then return; fi
  from_conda_forge "$prefix" consul=1.7 ||
    echo "make services: Consul needs micromamba and conda-forge; its tests will be skipped" >&2
}

# Debian has neither Kubernetes' servers nor Helm (145 MB to load, 700 MB on disk).
install_kubernetes() {
  local prefix=$services/kubernetes  # unit_test/faults/kubernetes/control_plane.py looks here
  if [ -x "$prefix/bin/kube-apiserver" ] && [ -x "$prefix/bin/helm" ]; then return; fi
  from_conda_forge "$prefix" kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4 ||
    echo "make services: Kubernetes needs micromamba and conda-forge; its tests cannot run" >&2
}

# Debian has only one version of Python. The builds of conda-forge are optimized by profile, so they
# are quicker than those that pyenv makes by default.
install_python() {
  local prefix=$services/python$1  # tools/checks/find_pythons.py looks here
  if [ -x "$prefix/bin/python3" ] || [ -x "/usr/bin/python$1" ]; then return; fi
  local package=python=$1
  [[ $1 != *t ]] || package=python-freethreading=${1%t}
  from_conda_forge "$prefix" "$package" ||
    echo "make services: Python $1 needs micromamba and conda-forge; tests will look for it in PATH" >&2
}

# The messages of xDS are the tests' oracle. They stay out of the venv, where their folder `google`
# would replace files of googleapis-common-protos.
install_xds() {
  local prefix=$services/xds  # tools/launch/xds/clients.py looks here
  [ -d "$prefix/node_modules/@grpc/grpc-js-xds" ] ||
    npm install --silent --prefix "$prefix" --ignore-scripts --no-audit --no-fund \
      @grpc/grpc-js@1.14 @grpc/grpc-js-xds@1.14 ||
    echo "make services: npm cannot install @grpc/grpc-js-xds; its tests cannot run" >&2
  [ -d "$prefix/python/envoy" ] ||
    python3 -m pip install --quiet --no-deps --no-compile --target "$prefix/python" xds-protos==1.86.1 ||
    echo "make services: pip cannot install xds-protos; its test cannot run" >&2
}

missing=()
for package in "${packages[@]}"; do
  if command -v dpkg-query >/dev/null && installed "$package"; then continue; fi
  missing+=("$package")
done
if [ "${1-}" = --missing ]; then echo "${missing[@]}"; exit; fi
# These installs run beside apt, which uses only one core and none of their files.
{ install_consul; install_kubernetes; for version in 3.14 3.15 3.14t; do install_python "$version"; done; } &
trap wait EXIT
if [ ${#missing[@]} = 0 ]; then install_xds; echo "installed already: ${packages[*]}"; exit; fi
command -v apt-get >/dev/null || fail "no apt-get here: install these yourself: ${missing[*]}"
[ "$(id -u)" = 0 ] || fail "only root can install ${missing[*]}: run sudo make services"

# Debian starts what it installs, unless this program exits with 101.
policy=/usr/sbin/policy-rc.d
if [ ! -e "$policy" ]; then
  trap 'rm -f "$policy"; wait' EXIT
  printf '#!/bin/sh\nexit 101\n' > "$policy"
  chmod 755 "$policy"
elif "$policy" etcd start >/dev/null 2>&1; then
  fail "$policy lets daemons start: move it away, or install ${missing[*]} yourself"
fi

echo "installing: ${missing[*]}"
export DEBIAN_FRONTEND=noninteractive
# A machine that has just started may be at its own updates, and a mirror may miss a beat.
patiently() { apt-get -q -o DPkg::Lock::Timeout=300 -o Acquire::Retries=5 "$@"; }
for try in 1 2 3; do
  if patiently update; then break; fi
  if [ "$try" = 3 ]; then fail "apt-get update failed"; fi
  sleep 10  # the lists have a lock that apt-get does not wait for
done
patiently install -y --no-install-recommends "${missing[@]}" || fail "apt-get install failed"
for package in "${missing[@]}"; do disable_units_of "$package"; done
install_xds
