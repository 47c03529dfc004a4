# `make help` lists the targets. Everything is built in .venv.

VENV   := .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
PREFIX ?= /usr/local
SEEDS  ?= 200
# Processes that share a run of the tests, for two cores: most tests wait more than they compute.
JOBS   ?= 4
# Interpreters for `make test-all`; empty: one of each other supported version that is found.
PYTHONS ?=

PLANE      = $(wildcard libevrpc/native/*.[ch])
MYPY_PATHS = $(wildcard libevrpc center tools)
RUFF_PATHS = $(wildcard libevrpc center samples tools unit_test)

# The first usable interpreter, unless PYTHON names one; looked for once, when first needed.
PYTHON ?= $(eval PYTHON := $$(shell for name in python3 python3.14 python3.13 python3.12 python3.11; do \
	"$$$$name" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && \
	echo "$$$$name" && break; done))$(PYTHON)

# $(call need,FILE): fail with a one-line message if a target's program is missing.
need = test -e $(1) || { echo 'make $@ needs $(1), which is not here' >&2; exit 1; }

# Programs start three times as fast from compiled files. These are kept in the venv, so that the
# source folders stay clean. A module is compiled when it is first imported, not by pip: most
# modules of the dependencies never are.
unexport PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX := $(CURDIR)/$(VENV)/pycache

.DELETE_ON_ERROR:
.PHONY: help demo test test-plane test-faults test-all test-old check fmt ladder bench sim services install clean python

help:
	@echo 'make demo      three centers, three servers and a client, while centers and servers are killed'
	@echo 'make test      the tests; COVERAGE=1: on the Python path, with the coverage gates'
	@echo 'make test-plane  the data plane in C, also with sanitizers'
	@echo 'make test-faults  centers on hosts of their own, cut off, frozen and flooded (as root)'
	@echo 'make test-all  the tests without sockets on each other supported python (or PYTHONS=...)'
	@echo 'make test-old  quick tests with the oldest allowed releases of the dependencies'
	@echo 'make check     format, lint, types, import rules, generated files, names in the docs'
	@echo 'make fmt       format the code'
	@echo 'make ladder    processor time of a call with each feature, beside grpcio (in a venv of its own)'
	@echo 'make bench     that, and calls per second under load beside other frameworks'
	@echo 'make sim       simulated clusters: SEEDS=$(SEEDS)'
	@echo 'make services  Debian packages and other programs that further tests need'
	@echo 'make install   the program under PREFIX=$(PREFIX)'
	@echo 'make clean     remove what was built'

python:
	@test -n '$(PYTHON)' || { \
	  echo 'libevrpc needs Python 3.11 or newer: install it, or run make PYTHON=/path/to/python' >&2; exit 1; }
	@command -v '$(PYTHON)' >/dev/null || { echo 'no such program: PYTHON=$(PYTHON)' >&2; exit 1; }
	@'$(PYTHON)' -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	  echo 'libevrpc needs Python 3.11 or newer; $(PYTHON) is older' >&2; exit 1; }
	@'$(PYTHON)' -c 'import venv, ensurepip' 2>/dev/null || { \
	  echo '$(PYTHON) lacks the venv module: on Debian, apt-get install python3-venv' >&2; exit 1; }

$(STAMP): setup.cfg setup.py pyproject.toml $(PLANE) | python
	@echo 'installing libevrpc and what its tests need in $(VENV): about a minute' >&2
	@test -x $(BIN)/python || '$(PYTHON)' -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --no-compile --editable '.[dev,cli,crc,grpc,http,metrics,otel,snappy,sql,zk]'
	@touch $@

demo: $(STAMP)
	@$(call need,tools/demo.py)
	@$(BIN)/python tools/demo.py

# Compiles the tests once and untraced; else each worker of the first run would, under coverage.
$(VENV)/.collected: $(STAMP)
	@$(BIN)/python -m pytest --collect-only >/dev/null || true  # the run itself reports errors
	@touch $@

test: $(VENV)/.collected
	@$(if $(ARGS),,echo 'running the tests: about five minutes on two quiet cores' >&2)
	@$(if $(COVERAGE),$(BIN)/coverage erase)
	@$(if $(COVERAGE),LIBEVRPC_PURE=1 $(BIN)/coverage run,$(BIN)/python) -m pytest -p tools.checks.coverage_gate \
	  -n $(JOBS) --dist loadgroup --no-loadscope-reorder $(or $(ARGS),--ignore=unit_test/faults)

test-plane: $(STAMP)
	@tools/checks/test_plane.sh $(ARGS)

# Not in parallel: their time limits hold only on an otherwise idle machine.
test-faults: $(STAMP)
	@$(BIN)/python -m pytest unit_test/faults $(ARGS)

test-all: $(STAMP)
	@tools/checks/test_all.sh "$(or $(PYTHONS),$$($(BIN)/python tools/checks/find_pythons.py))" $(ARGS)

# Unlike test-all, this includes tests with sockets and processes: those use the dependencies.
test-old: $(STAMP)
	@python=$$(RELEASES=oldest tools/checks/venv_for.sh '$(or $(PYTHONS),python3.11)') && \
	  "$$python" -m pytest -q -n "$$(nproc)" --dist loadgroup --no-loadscope-reorder -m 'not sim and not slow' \
	  $(or $(ARGS),$(addprefix unit_test/,balancing call center channel cli client cluster config \
	    encoding lars observe protocols registry server net/test_tls.py net/test_tls_identities.py))

check: $(STAMP)
	$(BIN)/ruff format --check $(RUFF_PATHS)
	$(BIN)/ruff check $(RUFF_PATHS)
	$(BIN)/mypy $(MYPY_PATHS)
	@set -e; for sample in $(sort $(wildcard samples/*/)); do \
	  echo "$(BIN)/mypy $$sample"; $(BIN)/mypy "$$sample"; done
	$(BIN)/lint-imports --no-logo
	$(BIN)/python tools/checks/circles.py
	@$(call need,tools/generate/messages.py)
	$(BIN)/python tools/generate/messages.py --check
	$(BIN)/python tools/generate/settings.py --check
	$(BIN)/python tools/checks/docs.py

fmt: $(STAMP)
	$(BIN)/ruff format $(RUFF_PATHS)
	$(BIN)/ruff check --fix $(RUFF_PATHS)

.venv-bench/.installed: setup.cfg setup.py $(PLANE) | python
	@test -x .venv-bench/bin/python || '$(PYTHON)' -m venv .venv-bench
	@.venv-bench/bin/python -m pip install --quiet --editable '.[bench,gen,grpc,http]'
	@touch $@

ladder: .venv-bench/.installed
	@.venv-bench/bin/python tools/bench/ladder.py $(ARGS)

# ARGS are for the comparison under load, which then runs alone.
bench: .venv-bench/.installed $(if $(ARGS),,ladder)
	@.venv-bench/bin/python tools/bench/frameworks.py $(ARGS)

sim: $(STAMP)
	@$(call need,center/sim/__main__.py)
	@$(BIN)/python -m center.sim --seeds $(SEEDS) $(ARGS)

services:
	@tools/launch/install_services.sh

# A venv of its own: no file of the system's Python is touched.
install: python
	'$(PYTHON)' -m venv '$(PREFIX)/lib/libevrpc'
	'$(PREFIX)/lib/libevrpc/bin/python' -m pip install --quiet --upgrade '.[cli,crc,grpc,http,metrics,otel,snappy,sql,zk]'
	mkdir -p '$(PREFIX)/bin'
	ln -sf ../lib/libevrpc/bin/libevrpc '$(PREFIX)/bin/libevrpc'

clean:
	rm -rf $(VENV) .venv-* build dist *.egg-info htmlcov .coverage* .pytest_cache .mypy_cache \
	  .ruff_cache .hypothesis .import_linter_cache libevrpc/native/*.so
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
