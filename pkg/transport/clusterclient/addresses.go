package clusterclient

import (
	"context"
	"slices"
	"sync"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/addrlist"
)

// maxKnownNodes is how many announced addresses a client remembers.
const maxKnownNodes = 8

// addressBook holds the addresses at which a client looks for its cluster. It is safe for concurrent use.
//
// The configured addresses go out of date as machines are replaced, so the book supplements them with hints: the nodes
// that the cluster has announced, and the addresses that a refreshed login has added. Any node leads to the monitors,
// because it forwards their event stream. A hint may be unreachable, for example behind NAT.
type addressBook struct {
	configured   []string
	login        func() []string // returns the login's current addresses
	initialLogin []string        // these are not hints, because the user may have overridden them
	nodesChanged wake.Notifier

	mu    sync.Mutex // guards nodes
	nodes []string   // most recently announced first; copy-on-write
}

func newAddressBook(configured []string, login func() []string) *addressBook {
	return &addressBook{
		configured:   addrlist.Distinct(configured),
		login:        login,
		initialLogin: login(),
		nodesChanged: wake.NewNotifier(),
	}
}

// all returns the configured addresses, followed by the hints. It may read the login file.
func (b *addressBook) all() []string {
	var added []string
	for _, address := range b.login() {
		if !slices.Contains(b.initialLogin, address) {
			added = append(added, address)
		}
	}
	return addrlist.Distinct(slices.Concat(b.configured, added, b.knownNodes()))
}

func (b *addressBook) isHint(address string) bool { return !slices.Contains(b.configured, address) }

// allReject reports whether every address has failed permanently. Once the cluster has rejected the login, the known nodes
// need not have been tried, because they would agree.
func (b *addressBook) allReject(failures addrlist.Failures) bool {
	return failures.ArePermanent(b.configured) &&
		(problem.CodeOf(failures.Cause()) == problem.Unauthenticated || failures.ArePermanent(b.knownNodes()))
}

// knownNodes returns the announced addresses, most recent first. The caller must not modify them.
func (b *addressBook) knownNodes() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.nodes
}

// addNodes records announced addresses, and ignores empty ones. Earlier ones stay, because a standby is not announced
// while it is out of sync.
func (b *addressBook) addNodes(addresses ...string) {
	b.mu.Lock()
	defer b.mu.Unlock()

	nodes := addrlist.Distinct(slices.Concat(addresses, b.nodes))
	nodes = nodes[:min(len(nodes), maxKnownNodes)]
	if !slices.Equal(nodes, b.nodes) {
		b.nodes = nodes
		b.nodesChanged.Notify()
	}
}

// reportNodes passes the known nodes to report after each change, until ctx is done.
func (b *addressBook) reportNodes(ctx context.Context, report func([]string)) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-b.nodesChanged:
			report(b.knownNodes())
		}
	}
}
