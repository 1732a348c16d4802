# Shortcuts for the commands in CONTRIBUTING.md. No target installs system packages or needs root.

.PHONY: help build test repeat lint check package image generate

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z]+:.*## / { printf "make %-9s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@printf '\nTo run every check, use .ci/run. It installs missing Debian packages, which requires root.\n'

build: ## Build monitor, appnode and client into bin/
	go build -o bin/ ./monitor ./appnode ./client

test: ## Run the short test suite (two to three minutes)
	go test work

repeat: ## Run each test that this branch adds or changes 20 times
	.ci/repeat

lint: ## Run gofmt, go mod tidy -diff, golangci-lint and, if available, Biome and actionlint
	.ci/run lint

check: ## Run the linters and the short, full and race suites, skipping tests whose programs are missing
	.ci/run short lint full race

package: ## Build the archive and the Debian package for this machine into dist/
	go run ./deploy/package

IMAGE ?= localhost/understudy
TAG ?= $(shell awk '/^appVersion:/ { print $$2 }' deploy/helm/Chart.yaml)
CONTAINER_TOOL ?= $(if $(shell command -v podman),podman,docker)

image: package ## Build the container image IMAGE:TAG, by default the one that the Helm chart expects
	BUILDAH_FORMAT=docker $(CONTAINER_TOOL) build -t $(IMAGE):$(TAG) -f deploy/container/Containerfile \
		--build-arg VERSION="$$(head -1 dist/SHA256SUMS | cut -d_ -f2)" --build-arg TARGETARCH="$$(go env GOARCH)" dist

# The golden files in pkg/transport/wire are left out on purpose: they pin the protocol, so updating them is a decision.
generate: ## Regenerate the reference documentation and the failover rule table
	UPDATE_RULES=1 go test -count=1 ./deploy/test/simulation -run TestRules_AreListedInDesignDoc
	go test -count=1 ./client/redis/server -run TestCommandList_IsCurrent -update
	go test -count=1 -tags full ./deploy/test/e2e ./deploy/test/integration/api ./deploy/test/integration/observability -run Reference -update
