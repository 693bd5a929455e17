# `make run` starts a simulated fleet. `make test` runs the Go tests. CONTRIBUTING.md describes
# the other test targets.

export CGO_ENABLED ?= 0
# Builds and tests use the same flags, so that they share the build cache.
# The linker drops the debugging information, so the compiler need not produce it.
export GOFLAGS += -trimpath -gcflags=all=-dwarf=false '-toolexec="$(CURDIR)/scripts/toolexec"'
# Every target also uses PostgreSQL, the browser and larger bounds; see CONTRIBUTING.md.
export MUSTER_SUITE := thorough
# Property tests get a fixed seed, so that a rare case cannot fail an unrelated change. The soaks draw new ones.
export RAPID_SEED ?= 1
VERSION ?= $(shell scripts/version)
FLAGS    = -ldflags '-s -w -X muster.internal/api.Build=$(VERSION)'
# Some packages mostly wait, so more of them run than there are CPUs.
GO_TEST  = go test -vet=off -timeout 2h -p $$(($$(nproc) + 2))
DIR     ?= muster-dev

# packages_with gives the packages whose tests match a regular expression.
packages_with = $(sort $(dir $(addprefix ./,$(shell git grep --untracked -lE '$(1)' -- '*_test.go'))))

.PHONY: run build test test-extended check race test-full test-parts cluster site upgrade firmware soak sim lab generate screenshots packages deb package benchmarks bench bench-host bench-control bench-storm bench-power bench-migrate bench-image bench-plan bench-compare sizes

run: build ## start a simulated demo fleet, or N new machines; no root needed (N=12 DEV=--auto DIR=big)
	bin/muster dev $(if $(N),--machines $(N),--demo) --dir $(DIR) $(DEV)

build: ## build the four static programs into bin/
	go build $(FLAGS) -o bin/ ./cmd/...

test: ## the Go tests, with PostgreSQL and a browser; first installs what they need
	@echo 'The tests need PostgreSQL, Chromium, npm and a few small tools. Missing ones are installed with apt-get.'
	@scripts/packages
	@# The slowest packages start first.
	$(GO_TEST) ./internal/integration/... ./...

test-extended: ## what make test leaves to CI: the features on PostgreSQL, the long tests in the browser, and those under load
	@scripts/packages
	MUSTER_SUITE=extended $(GO_TEST) -skip '/^sqlite$$' $(call packages_with,controltest\.Main\b|testbed\.Extended\b)

check: ## gofmt, the limits on dense code, vet, staticcheck and cross builds
	@bad=$$(gofmt -l $$(git ls-files '*.go')); test -z "$$bad" || { echo "not gofmt-clean: $$bad"; exit 1; }
	go test -vet=off -run '^TestCodeIsNotDense$$' .
	go vet ./...
	GOOS=illumos GOARCH=amd64 go vet ./cmd/muster-host ./internal/host ./internal/host/illumos
	GOOS=darwin GOARCH=arm64 go build -o /dev/null ./cmd/muster
	GOOS=windows GOARCH=amd64 go build -o /dev/null ./cmd/muster
	go tool staticcheck ./...
	go mod verify >/dev/null

race: ## the race detector on the concurrent packages; needs a C compiler
	scripts/race

test-full: ## the parts of the full suite that have not passed on these files; takes hours and needs root (PART='ceph vm-*')
	set -f; scripts/suite $(if $(PART),run $(PART),resume)

test-parts: ## list the parts of test-full, each with its result and duration
	@scripts/suite list

cluster: ## kill, pause and partition three replicas and their database during rollouts; needs root and weed (FAULTS=50 SEED=1)
	MUSTER_FAULTS=$(or $(FAULTS),50) MUSTER_SEED=$(SEED) scripts/suite test TestClusterForReal

site: ## run examples/site in containers, and patch, replace, restore and power off its nodes under clients; needs root and weed
	scripts/suite run site

upgrade: ## upgrade replicas, a booter and agents of 0.1.0 one at a time under load; needs root (FROM=another git revision, or absolute directory of programs)
	MUSTER_UPGRADE_FROM=$(FROM) scripts/suite test 'TestUpgrade(SingleServer|Replicas|Packages)'

firmware: ## provision a VM with each kind of firmware, and print the time to each stage; needs root
	scripts/suite test TestLabProvision

soak: ## search for new failures with the long crash, model and leak tests, and by fuzzing; takes hours (FUZZTIME=1m)
	scripts/suite run 'soak-*' fuzz

sim: ## run randomized fleet simulations; a failure prints a scenario to keep (SEEDS=100 FROM=1)
	go test -count=1 -timeout 0 ./internal/sim/scenario -run Seeds -seeds $(or $(SEEDS),20) -from $(or $(FROM),1)

lab: build ## start VMs that PXE boot in their own network namespace; needs root
	bin/muster dev lab $(LAB)

generate: ## rewrite generated code, pages and golden files
	go generate ./api
	@# Other pages are derived from the OpenAPI document.
	go test ./internal/control/httpapi -run '^TestDocument$$' -update
	go test $(call packages_with,flag\.Bool."update") -update

screenshots: ## retake the pictures of the console in docs/images; needs chromium and fonts-inter
	go test -count=1 -v ./internal/integration/browser -run TestScreenshots -screenshots $(CURDIR)/docs/images

deb: build ## build only this computer's Debian packages into dist/, in place of any older ones
	rm -f dist/*.deb
	PACKAGERS=deb scripts/package $(VERSION)

package: ## build deb, rpm and Arch packages and tarballs for amd64 and arm64, the CLI for macOS and Windows, the SmartOS agent, a bill of materials and checksums into dist/ (VERSION=0.1.0)
	set -e; for arch in amd64 arm64; do \
		GOOS=linux GOARCH=$$arch go build $(FLAGS) -o bin/linux-$$arch/ ./cmd/...; \
		ARCH=$$arch BIN=bin/linux-$$arch scripts/package $(VERSION); \
	done
	GOOS=illumos GOARCH=amd64 go build $(FLAGS) -o bin/illumos-amd64/ ./cmd/muster-host
	GOOS=darwin GOARCH=arm64 go build $(FLAGS) -o bin/darwin-arm64/ ./cmd/muster
	GOOS=darwin GOARCH=amd64 go build $(FLAGS) -o bin/darwin-amd64/ ./cmd/muster
	GOOS=windows GOARCH=amd64 go build $(FLAGS) -o bin/windows-amd64/ ./cmd/muster
	scripts/package $(VERSION) illumos-amd64 darwin-arm64 darwin-amd64 windows-amd64 sbom
	@ls -l dist | awk 'NR>1 {printf "%-52s %5.1f MiB\n", $$NF, $$5/1048576}'

packages: ## install QEMU, firmware and the other programs of the lab and of CI
	scripts/packages --system

benchmarks: ## run the benchmarks of docs/contributing/benchmarks.md and write its tables; takes hours and needs root (BASELINE=git revision, PART='plan storm')
	scripts/benchmarks '$(BASELINE)' $(PART)

bench: ## compare the booter with Kea, coredhcp, dnsmasq, atftpd and nginx; needs root (BENCH='-rounds 3')
	scripts/bench-netboot $(BENCH)

bench-host: ## compare the agent's apply with CFEngine, Puppet and apt-get; needs root (BENCH='-rounds 3 -puppet 1')
	scripts/bench-host $(BENCH)

bench-control: ## load one musterd with a working fleet of 1,000 simulated agents (BENCH='-hosts 10000')
	scripts/bench-control $(BENCH)

bench-storm: ## power on 1,000 simulated machines within 5 seconds (BENCH='-machines 2000')
	scripts/bench-storm $(BENCH)

bench-power: ## power off 1,000 simulated machines while 100 of their BMCs hang (BENCH='-rounds 3')
	scripts/bench-power $(BENCH)

bench-migrate: ## compare a live migration with virsh migrate; needs root (BENCH='-rounds 9')
	scripts/bench-migrate $(BENCH)

bench-image: ## compare writing a cloud image with curl, zstd and dd (BENCH='-image FILE.raw')
	scripts/bench-image $(BENCH)

bench-plan: ## compare the planner with a plain scan, on 1,000 to 50,000 nodes (BENCH='-rounds 9')
	scripts/bench-plan $(BENCH)

bench-compare: ## measure the comparison of 1,000 and of 10,000 machines (BENCH='-rounds 9')
	scripts/bench-compare $(BENCH)

sizes: build ## print the sizes of the binaries
	@ls -l bin | awk '/^-/ {printf "%-14s %5.1f MiB\n", $$NF, $$5/1048576}'
