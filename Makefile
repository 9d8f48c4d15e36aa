# Each target makes its own virtual environment, .venv, on first use. tests/README.md says what each is for.
#
# PYTHON=python3.12 make test    another interpreter (make clean first)
# make test TESTS=tests/unit     a part of the tests; ARGS='-m slow -x' goes to pytest
# SMTPRAFT_REQUIRE_EXTENSIONS=1  a missing compiler is an error, not a fallback to pure Python

IS_RECENT := -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null
PYTHON ?= $(shell for name in python3.11 python3 python3.13 python3.12 python3.14; do \
	$$name $(IS_RECENT) && command -v $$name && exit; done; echo python3)
TESTS ?=
ARGS ?=
SLICE ?=
KEY :=
BIN := .venv/bin
CYTHON := $(foreach room,smtpraft smtpraft/* smtpraft/*/*,$(wildcard $(addprefix $(room)/*,.pyx .pxi .pxd .h)))
SOURCES := pyproject.toml setup.py release/parts.py release/building.py $(CYTHON) \
	$(wildcard $(patsubst %.pxd,%.py,$(filter %.pxd,$(CYTHON))))
# By content, because a restored file can be older than the build. setup.py then finds the modules that are affected.
MADE_OF := $(shell { echo "$$CC $$CFLAGS $$CPPFLAGS $$LDFLAGS"; cat $(SOURCES); } | cksum)
ifneq ($(MADE_OF),$(shell cat .venv/.built 2>/dev/null))
.PHONY: .venv/.built
endif

export PIP_DISABLE_PIP_VERSION_CHECK := 1
export PIP_NO_WARN_SCRIPT_LOCATION := 1
export PIP_ROOT_USER_ACTION := ignore
# Many containers set this. Each process of a test run would then compile all tests again.
unexport PYTHONDONTWRITEBYTECODE

DEMO = if test -e .venv/.built; then $(MAKE) --silent --no-print-directory compile || exit; else export SMTPRAFT_PURE=1; \
	echo "$@: nothing is compiled, so this runs in pure Python. For full speed, first run: make compile"; fi; \
	exec $(BIN)/python -m smtpraft demo
# $(DOTS) TEXT COMMAND...: prints TEXT, and a dot for each second that the silent COMMAND takes.
DOTS = dots() { printf '%s ' "$$1"; shift; (while sleep 1 && kill -0 $$$$ 2>/dev/null; do printf .; done) & \
	"$$@"; status=$$?; kill $$!; echo; return $$status; }; dots

CHECKS := lint site demo test test-nodes test-faults test-swarm test-slow test-internet test-parity test-ops test-distance \
	test-scale test-power test-sick test-swarm-long test-soak simulate fuzz wheels deb release
GROUPS := test interface bench lint ops release site
# On uvloop the signal of pytest-timeout ends no test: faulthandler ends its process, and prints where it hung.
BY_FILE := --dist loadfile --no-loadscope-reorder -o faulthandler_timeout=400 -o faulthandler_exit_on_timeout=true
# Tests with nodes mostly wait, but their elections are real: more processes than cores are at your own risk.
NODE_PROCESSES ?= 2

.PHONY: $(CHECKS) play compile test-aiosmtpd test-all rota lint-source simulate-again mail-programs ops-programs other-debian \
	power-programs docs bench bench-peers bench-scale bench-distance bench-sick sign lock clean
.DELETE_ON_ERROR:

# `demo` kills leaders under load and checks the result; `play` leaves the cluster to you. Both run compiled if this tree
# has been compiled before. Otherwise they run in pure Python, so that mail flows within a minute and without a compiler.
demo: .venv/.dependencies
	@$(DEMO)

play: .venv/.dependencies
	@$(DEMO) --stay

compile: .venv/.run

# What needs no real node and no server of others, and the main job (tests/suites.py). TESTS or ARGS choose others.
# These tests wait for a fifth of their time, so it takes three processes to keep two cores busy.
test: .venv/.test
	@$(BIN)/python -m pytest $(or $(strip $(TESTS) $(ARGS)),-m '' --suite quick --numprocesses 3 $(BY_FILE))

# The tests with real nodes. A test whose program is missing, or that needs root, is skipped and says so.
test-nodes: test-aiosmtpd
	@$(BIN)/python -m pytest -m '' --suite nodes --numprocesses $(NODE_PROCESSES) $(BY_FILE) $(ARGS)

# The slice of .ci/rota.toml whose turn it is, or the one that SLICE names.
rota: .venv/.test
	@$(BIN)/python -m tests.rota $(SLICE)

# Every check that has not yet passed on this code, one after the other. As root on Debian; it takes hours.
test-all: .venv/.test ops-programs
	@$(BIN)/python -m tests.everything $(ARGS)

# The long forms, and the fault tests whose turn it is not, with or without workers.
test-slow: .venv/.test
	@$(BIN)/python -m pytest -m "slow and not privileged" tests/fault tests/integration tests/unit $(ARGS)
	@test "$$(id -u)" != 0 || $(if $(strip $(ARGS)),true,false) || $(BIN)/python -m pytest -m "privileged and other_half" tests/fault

# aiosmtpd's own tests, which are installed with it, against our two engines in its place; what does not apply to them is
# listed, each with its reason, in tests/integration/aiosmtpd_suite/left_out.toml.
test-aiosmtpd: .venv/.interface
	@for engine in fast aiosmtpd; do echo "aiosmtpd's tests: engine $$engine" && $(BIN)/python -m pytest \
		-c tests/integration/aiosmtpd_suite/suite.ini --rootdir . -p tests.integration.aiosmtpd_suite.plugin \
		--smtp-engine $$engine --pyargs aiosmtpd.tests.test_smtp aiosmtpd.tests.test_handlers \
		aiosmtpd.tests.test_smtpsmuggling $(if $(filter $@,$(MAKECMDGOALS)),$(ARGS)) || exit 1; done

# Full, frozen and failing disks, as root on Debian: file systems of their own are mounted, and taken away afterwards.
test-faults: .venv/.test
	@test "$$(id -u)" = 0 || { echo "make test-faults mounts file systems: run it as root"; exit 1; }
	@$(BIN)/python -m tests.rig.packages faults
	@$(BIN)/python -m pytest -m '' --suite faults $(ARGS)

# The product as users run it, under faults, for a minute: as root, in network namespaces of its own.
test-swarm: .venv/.test
	@$(BIN)/python -m pytest -m '' --suite swarm tests/swarm $(ARGS)

# An hour of it, over twelve seeds.
test-swarm-long: .venv/.test
	@$(BIN)/python -m tests.swarm $(or $(strip $(ARGS)),--seed 1 --seeds 12 --seconds 300)
	@$(if $(strip $(ARGS)),true,$(BIN)/python -m tests.swarm --changes 200)

# Each kind of sick machine on the leader and on a follower, and the hard times that must raise no alarm: as root.
test-sick: .venv/.test
	@test "$$(id -u)" = 0 || { echo "make test-sick makes a network of its own: run it as root"; exit 1; }
	@$(BIN)/python -m pytest -m slow tests/swarm/test_sick.py $(ARGS)

# 200,000 messages through one cluster with everything on: memory, descriptors and threads must not grow.
test-soak: .venv/.test
	@$(BIN)/python -m tests.swarm $(or $(strip $(ARGS)),--soak 200000)

# Beside real nodes: Prometheus, Chromium, HAProxy, the releases before, checkers of others. As root on Debian it installs
# what is missing; elsewhere a test whose program is missing is left out, and says so. Screenshots: .screenshots
test-ops: other-debian
	@test "$$(id -u)" != 0 || export SMTPRAFT_REQUIRE_PROGRAMS=1; PATH="$(CURDIR)/$(BIN):$$PATH" SMTPRAFT_SCREENSHOTS="$${SMTPRAFT_SCREENSHOTS:-$(CURDIR)/.screenshots}" \
		$(BIN)/python -m pytest -m ops tests/ops tests/integration/policy/test_dovecot_logins.py $(ARGS)

ops-programs: .venv/.ops mail-programs
	@test "$$(id -u)" != 0 || $(BIN)/python -m tests.rig.packages ops

# The release of Debian that this machine does not run, as a root directory for mail stores: minutes, the first time.
other-debian: ops-programs
	@test "$$(id -u)" != 0 || $(BIN)/python -m tests.rig.debian_releases

# Name servers and mail servers of others, as root on Debian. None of them is started.
mail-programs: .venv/.dependencies
	@test "$$(id -u)" != 0 || ! command -v apt-get >/dev/null || $(BIN)/python -m tests.rig.packages mail

# Mail to Postfix, Exim and names of others, in a network of its own that no packet leaves: as root on Debian, where it
# installs what is missing. What takes seconds is in `make test-nodes` too.
test-internet: .venv/.test mail-programs
	@test "$$(id -u)" = 0 || { echo "make test-internet makes a network of its own: run it as root"; exit 1; }
	@SMTPRAFT_REQUIRE_PROGRAMS=1 $(BIN)/python -m pytest -m internet --durations=5 tests/internet $(ARGS)

# The same situations for a real Postfix and a node, in a network of their own (tests/README.md): as root on Debian, where it
# installs what is missing. ARGS='-k NAME' runs one. A sample is in `make test-nodes` too.
test-parity: .venv/.test mail-programs
	@test "$$(id -u)" = 0 || { echo "make test-parity makes a network of its own: run it as root"; exit 1; }
	@SMTPRAFT_REQUIRE_PROGRAMS=1 $(BIN)/python -m pytest -m "" tests/parity $(ARGS)

# Thousands of destinations, half of them dead, and a long queue that is looked at and changed: as root on Debian, on two cores
# of its own. SMTPRAFT_SCALE=0.1 is the short form.
test-scale: .venv/.test mail-programs
	@test "$$(id -u)" = 0 || { echo "make test-scale gives its nodes a name server of their own: run it as root"; exit 1; }
	@$(BIN)/python -m pytest -m slow tests/fault/test_scale.py tests/internet/test_scale.py $(ARGS)

# Nodes at sites 2, 20 and 80 ms apart, in a network of their own: as root. SMTPRAFT_SCALE=0.1 is the short form.
test-distance: .venv/.test mail-programs
	@test "$$(id -u)" = 0 || { echo "make test-distance makes a network of its own: run it as root"; exit 1; }
	@$(BIN)/python -m pytest -m distance -s tests/distance $(ARGS)

# Power cuts of three nodes in qemu, each with Debian's kernel and a disk whose write cache is lost: as root on Debian, where it
# installs what is missing.
test-power: .venv/.test power-programs
	@test "$$(id -u)" = 0 || { echo "make test-power mounts file systems: run it as root"; exit 1; }
	@SMTPRAFT_REQUIRE_PROGRAMS=1 $(BIN)/python -m pytest -m slow -s tests/power $(ARGS)

power-programs: .venv/.test
	@test "$$(id -u)" != 0 || $(BIN)/python -m tests.rig.packages power
	@test "$$(id -u)" != 0 || $(BIN)/python -m tests.power.kernel

# Fresh seeds for some minutes, then the planted bugs, with their table in tests/simulation/planted/README.md.
simulate: .venv/.test
	@$(BIN)/smtpraft simulate --fresh --seeds 500 --seconds 20 --jobs 2 $(ARGS)
	@$(MAKE) --no-print-directory simulate-again

# The planted bugs alone, each first on the seed that caught it last.
simulate-again: .venv/.test
	@$(BIN)/python -m tests.simulation.planted --again --jobs 2

# Into dist/: built in clean trees, checked, installed into fresh environments and tried there (ARGS=--twice: built again, byte for byte).
wheels: .venv/.release
	@$(BIN)/python -m release.wheels $(ARGS)

# Into dist/: a package for Debian with the units and the manual, of dist/'s wheel for Debian's Python if there is one, else of the source,
# with the modules that are already compiled.
deb: .venv/.release .venv/.group-site
	@$(BIN)/python -m release.deb $(ARGS)

# Into dist/: all of a release for this architecture, signed with the gpg key KEY=FINGERPRINT. ARGS goes to `make wheels`.
release: .venv/.group-release .venv/.group-site
	@test -z "$(KEY)" || $(BIN)/python -m release.signing --check "$(KEY)"
	@$(BIN)/python -m release.wheels --for-debian $(ARGS)
	@for debian in 12 13; do $(BIN)/python -m release.deb --debian $$debian || exit 1; done
	@if test -n "$(KEY)"; then $(BIN)/python -m release.signing "$(KEY)"; \
		else echo "release: dist/ is not signed. For the apt repository and the checksums: make sign KEY=FINGERPRINT"; fi

# The last step of a release alone, for a dist/ into which the files of several architectures were copied.
sign:
	@$(PYTHON) -m release.signing "$(KEY)"

# release/requirements.txt, from which the Debian package and the image install: the newest versions, with hashes.
lock: .venv/.made
	@$(BIN)/python -m release.lock

# The manual's tables of settings, API routes, limits and commands, from the code.
docs: .venv/.run
	@$(BIN)/python -m release.reference

# docs/ as a site, in site/: every warning is an error.
site: .venv/.group-site
	@$(BIN)/python -m sphinx -q -W --keep-going -b html docs site
	@echo "site: site/index.html"

# A million inputs to the parsers of untrusted bytes, compiled against pure Python, from a fresh seed: some minutes.
fuzz: .venv/.test
	@$(BIN)/python -m tests.fuzz $(ARGS)

# The hot paths. Each run is kept in .benchmarks; ARGS=--benchmark-compare sets the last one beside it.
bench: .venv/.bench
	@$(BIN)/python -m pytest benches --benchmark-enable --benchmark-only --benchmark-group-by=group \
		--benchmark-columns=median,iqr,min,max,rounds --benchmark-warmup=on --benchmark-autosave $(ARGS)
	@$(BIN)/python -m benches.ratios

# The runs of test-scale and test-distance as measurements: their times are compared with other runs, and with targets.
bench-scale:
	@$(MAKE) --no-print-directory test-scale ARGS="--measure -s $(ARGS)"

bench-distance:
	@$(MAKE) --no-print-directory test-distance ARGS="--measure $(ARGS)"

# The runs of test-sick as tables, with their times judged. ARGS='"hung disk" --on leader' is one row.
bench-sick: .venv/.test
	@$(BIN)/python -m tests.swarm.table $(or $(strip $(ARGS)),sicknesses strains)

# Everything with peers beside it, as root on Debian: over an hour. ARGS=--quick, '--only real.mx,peers', '--write docs/performance.md'
bench-peers: .venv/.run
	@test "$$(id -u)" = 0 || { echo "make bench-peers installs and starts Postfix and etcd: run it as root"; exit 1; }
	@command -v smtp-source etcd >/dev/null && test "$$(command -v smtp-source etcd | wc -l)" = 2 \
		|| { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends postfix etcd-server >/dev/null; }
	@$(BIN)/python -m benches.system --install
	@$(BIN)/python -m benches.system $(ARGS)

# The part of lint that needs no build.
lint-source: .venv/.group-lint
	@echo "lint: ruff" && $(BIN)/ruff check . && $(BIN)/ruff format --check --quiet .
	@echo "lint: mypy" && $(BIN)/mypy

lint: lint-source .venv/.lint
	@echo "lint: what a release is made of" && $(BIN)/python -m release.wheels --lists
	@if $(BIN)/python -c "import smtpraft._fastlog" 2>/dev/null; \
		then echo "lint: stubtest" && $(BIN)/python -m mypy.stubtest --mypy-config-file pyproject.toml smtpraft._fastlog smtpraft.smtp.scan._fastscan smtpraft.storage._fastwal smtpraft.spool._fastapply smtpraft.cluster.replication._fastready smtpraft.node._lines smtpraft.delivery._laststep smtpraft.protocols.mail._fastbody; fi

# pip knows dependency groups (PEP 735) since 25.1; Debian 12 brings 23.0.
.venv/.made:
	$(if $(shell $(PYTHON) $(IS_RECENT) && echo yes),,$(error smtpraft needs Python 3.11 or later: install it, or name it with PYTHON=PATH))
	$(if $(shell $(PYTHON) -c 'import ensurepip' 2>/dev/null && echo yes),,$(error $(PYTHON) needs its module venv: apt-get install python3-venv))
	@$(DOTS) "venv: $$($(PYTHON) --version) in .venv" \
		sh -c "$(PYTHON) -m venv --clear .venv && $(BIN)/python -m pip install -qq --upgrade 'pip>=25.1'"
	@touch $@

# The package and its dependencies are installed apart, so that `.ci/run` can use the dependencies during the compile.
.venv/.dependencies: .venv/.made pyproject.toml
	@$(BIN)/python -c "import tomllib; print(*tomllib.load(open('pyproject.toml', 'rb'))['project']['dependencies'], sep='\n')" \
		> .venv/dependencies.txt
	@$(DOTS) "venv: what smtpraft needs" $(BIN)/python -m pip install -qq --requirement .venv/dependencies.txt
	@touch $@

.venv/.built: .venv/.made
	@echo "venv: smtpraft"
	@$(BIN)/python -m release.building install --no-deps --editable .
	@echo "$(MADE_OF)" > $@

# compileall: a node that is started by hand under PYTHONDONTWRITEBYTECODE would compile all modules each time.
.venv/.run: .venv/.dependencies .venv/.built
	@$(BIN)/python -m compileall -q smtpraft
	@$(BIN)/python -c "from smtpraft import fastlog; print('venv: compiled half:', 'yes' if fastlog.COMPILED else 'NO')"
	@touch $@

$(GROUPS:%=.venv/.%): .venv/.%: .venv/.run .venv/.group-%
	@touch $@

$(GROUPS:%=.venv/.group-%): .venv/.group-%: .venv/.dependencies
	@$(DOTS) "venv: what $* needs" $(BIN)/python -m pip install -qq --group $*
	@touch $@

clean:
	rm -rf .venv build dist site .screenshots smtpraft.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .benchmarks
	find smtpraft -name '*.so' -delete
	find smtpraft -name '*.c' -delete
	find smtpraft tests benches -name __pycache__ -type d -prune -exec rm -rf {} +
