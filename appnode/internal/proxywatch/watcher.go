// Package proxywatch checks the proxy services of a node's machine in the way that their applications reach them. Only
// the status uses the results.
//
// The node checks the proxies, because a proxy that cannot log in could not report that. It learns of them from systemd's
// files, because a list in the registry would need a feature level.
//
// The package may import pkg, but none of the node's other packages.
package proxywatch

import (
	"context"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// Interval is the time between the starts of two checks, and the timeout of each.
	Interval = 10 * time.Second
	// maxHeaderBytes limits what is read of a response.
	maxHeaderBytes = 4 << 10
)

// Options configures [New]. All fields are required.
type Options struct {
	Node   string // the node's name
	BootID string
	// Installed returns the machine's proxies, as [proxyunit.Installed] does.
	Installed func() map[proxyunit.Instance]proxyunit.Proxy
	// Users returns the cluster's users.
	Users func() []protocol.User
	// IsDeleted reports whether a map is known not to exist.
	IsDeleted func(protocol.MapID) bool
	// Dial connects to an address of this machine, without TLS.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// Read reads from the cluster through the node. If that fails too, the cluster or the host is at fault, and not a proxy.
	Read func() error
}

// Watcher checks a machine's proxies. It is safe for concurrent use.
type Watcher struct {
	opts     Options
	statuses atomic.Pointer[[]wire.ProxyStatus]
}

// New returns a watcher. Call [Watcher.Run] to start it.
func New(o Options) *Watcher { return &Watcher{opts: o} }

// Statuses returns the latest results, sorted by name. It does not block. The caller must not modify them.
func (w *Watcher) Statuses() []wire.ProxyStatus {
	if statuses := w.statuses.Load(); statuses != nil {
		return *statuses
	}
	return nil
}

// Host describes this machine to the proxy that has logged in as user.
func (w *Watcher) Host(user string) wire.ProxyHost {
	host := wire.ProxyHost{MemberBootID: w.opts.BootID}
	if w.opts.BootID != "" && w.isInstalledFor(user) {
		host.Node = w.opts.Node
		host.BootID = w.opts.BootID
	}
	return host
}

// isInstalledFor reports whether the installer has created user for one of this machine's proxies.
func (w *Watcher) isInstalledFor(user string) bool {
	instances := w.opts.Installed()

	// A shortened user cannot be parsed, so try each name that it may have been made from.
	parsed, _ := proxyunit.NameOfUser(user, w.opts.Node)
	names := []string{parsed}
	for instance := range instances {
		names = append(names, string(instance))
	}
	for _, u := range w.opts.Users() {
		if u.Name == user && len(u.Grants) == 1 {
			names = append(names, u.Grants[0].Map)
		}
	}

	return slices.ContainsFunc(names, func(name string) bool {
		_, isInstalled := instances[proxyunit.InstanceFor(name)]
		return isInstalled && proxyunit.IsUser(user, name, w.opts.Node)
	})
}

// Run checks the proxies until ctx is done.
func (w *Watcher) Run(ctx context.Context) {
	var histories map[string]*history
	for {
		next := time.Now().Add(Interval)
		histories = w.follow(histories)
		w.publish(histories) // A hung proxy must not hide a new one for a whole round.

		var checks sync.WaitGroup
		for _, h := range histories {
			checks.Go(func() { w.check(ctx, h) })
		}
		checks.Wait()
		if ctx.Err() != nil {
			return
		}

		w.publish(histories)
		if wake.Sleep(ctx, time.Until(next)) != nil {
			return
		}
	}
}

// follow returns a history for each proxy that should run here, and continues those in old.
func (w *Watcher) follow(old map[string]*history) map[string]*history {
	instances := w.opts.Installed()
	installed := map[string]proxyunit.Proxy{} // by name
	for instance, proxy := range instances {
		installed[string(instance)] = proxy
	}

	// The installer creates the user NAME.NODE, which outlives its machine. NAME is also what the operator calls the proxy,
	// even if its units need another name.
	var missing []string
	for _, u := range w.opts.Users() {
		name, isOwn := proxyunit.NameOfUser(u.Name, w.opts.Node)
		if !isOwn {
			continue
		}

		proxy, isInstalled := instances[proxyunit.InstanceFor(name)]
		_, isInstalledWithLogin := instances[proxyunit.InstanceFor(u.Name)]
		switch {
		case isInstalled:
			delete(installed, string(proxyunit.InstanceFor(name)))
			installed[name] = proxy
		case !isInstalledWithLogin && len(u.Grants) == 1 && u.Grants[0].Permission == protocol.PermWrite:
			missing = append(missing, name)
		}
	}

	// A Unix socket would not admit the node's account.
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(installed)), func(name string) bool {
		address := installed[name].Address
		_, err := netip.ParseAddrPort(address)
		return (err != nil && address != "") || protocol.CheckName("proxy", name) != nil
	})
	names = append(names, missing...)

	histories := map[string]*history{}
	for _, name := range names[:min(len(names), wire.MaxProxies)] {
		proxy, isInstalled := installed[name]
		h := old[name]
		if h == nil || h.isInstalled != isInstalled || h.proxy.Address != proxy.Address {
			h = &history{isInstalled: isInstalled, state: wire.ProxyUnchecked}
		}
		h.proxy = proxy
		histories[name] = h
	}
	return histories
}

func (w *Watcher) publish(histories map[string]*history) {
	var statuses []wire.ProxyStatus
	for _, name := range slices.Sorted(maps.Keys(histories)) {
		if h := histories[name]; h.isInstalled || h.state == wire.ProxyMissing {
			status := wire.ProxyStatus{Name: name, State: h.state, Relay: relayAccess(h.proxy)}
			if h.state.IsFault() {
				status.DeletedMap = w.deletedMap(name)
			}
			statuses = append(statuses, status)
		}
	}
	w.statuses.Store(&statuses)
}

// deletedMap returns the name of a proxy's map if that has been deleted, and otherwise "".
func (w *Watcher) deletedMap(proxy string) string {
	for _, u := range w.opts.Users() {
		isOwn := u.Name == proxyunit.User(proxy, w.opts.Node) || u.Name == proxy
		if isOwn && len(u.Grants) == 1 && u.Grants[0].Map != protocol.AllMaps && w.opts.IsDeleted(u.Grants[0].MapID) {
			return u.Grants[0].Map
		}
	}
	return ""
}

func relayAccess(p proxyunit.Proxy) wire.RelayAccess {
	switch {
	case !p.HasRelay:
		return ""
	case p.IsRelayOpen:
		return wire.RelayNoPassword
	}
	return wire.RelayPassword
}

// check probes one proxy, and records the result in h.
func (w *Watcher) check(ctx context.Context, h *history) {
	if !h.isInstalled {
		h.fail(wire.ProxyMissing)
		return
	}
	if h.proxy.Address == "" { // It stays unchecked, because a probe of a guessed address could raise a false alarm.
		return
	}

	state, run := w.probe(ctx, h.proxy.Address)
	h.countRestart(time.Now(), run)

	switch {
	case state == wire.ProxyServing, state == wire.ProxyUnused, state == wire.ProxyRejecting:
		h.pass(state)
	case ctx.Err() == nil && w.opts.Read() == nil:
		h.fail(state)
	default:
		h.excuse()
	}
}

// probe requests /health on a new connection, and returns the state that it shows and the process that responded. Any
// local user may hold that port, so the body is not read, and no text of the response may be reported.
func (w *Watcher) probe(ctx context.Context, address string) (state wire.ProxyState, run string) {
	ctx, cancel := context.WithTimeout(ctx, Interval)
	defer cancel()

	// The proxy accepts this host name on every socket.
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://localhost/health", nil)
	if err != nil {
		return wire.ProxyUnresponsive, ""
	}
	transport := &http.Transport{
		DialContext: func(_ context.Context, network, _ string) (net.Conn, error) {
			return w.opts.Dial(ctx, network, address) // The transport's own context outlives the request.
		},
		DisableKeepAlives:      true,
		MaxResponseHeaderBytes: maxHeaderBytes,
	}
	res, err := transport.RoundTrip(req)
	if err != nil {
		return wire.ProxyUnresponsive, ""
	}
	defer res.Body.Close()

	run = res.Header.Get(wire.HeaderRun)
	if res.StatusCode != http.StatusOK {
		return wire.ProxyFailing, run
	}
	if use := wire.ProxyState(res.Header.Get(wire.HeaderUse)); use == wire.ProxyUnused || use == wire.ProxyRejecting {
		return use, run
	}
	return wire.ProxyServing, run
}
