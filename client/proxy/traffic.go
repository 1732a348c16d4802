package proxy

import (
	"cmp"
	"context"
	"maps"
	"math"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"time"

	"understudy.example/client/redis/server"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// reportTraffic tells the cluster what the Redis clients do, until ctx is done.
func (p *proxy) reportTraffic(ctx context.Context, sockets *Sockets) {
	runID := rand.Uint64()
	meter := newTrafficMeter(time.Now())

	for wake.Sleep(ctx, wake.Until(wire.ProxyReportInterval)) == nil {
		traffic := meter.measure(time.Now(), p.redis.Counters())
		traffic.Port = uint16(sockets.firstPort())
		traffic.Clients = uint32(p.redis.Activity().Connected)

		if id, ok := p.cluster.CachedMapID(p.Map); ok {
			report := wire.ProxyReport{RunID: runID, Map: id, Traffic: traffic, Access: sockets.describeAccess()}
			p.cluster.ReportProxy(ctx, report)
		}
	}
}

// describeAccess returns how redis-cli connects to the first TCP socket, or else to the first Unix socket.
func (s *Sockets) describeAccess() wire.ProxyAccess {
	var a wire.ProxyAccess
	if instance := proxyunit.Instance(filepath.Base(s.settings.StateDir)); s.settings.StateDir == instance.StateDir() {
		// Only the installer saves the URL that understudy redis cli needs, and only after the proxy has started.
		if _, err := os.Lstat(instance.ConfigFile("redis.env")); err == nil {
			a.Service = string(instance)
		}
	}

	if i := slices.IndexFunc(s.Clients, func(c Socket) bool { return !c.IsUnix() }); i >= 0 {
		a.IP = localIP(s.Clients[i].Listener.Addr())
		a.HasPassword = len(s.Clients[i].Passwords) > 0
	} else {
		a.Socket = s.Clients[0].Address
	}
	return a
}

// localIP returns the IP address at which this machine reaches a TCP listener.
func localIP(listener net.Addr) netip.Addr {
	address, _ := netip.ParseAddrPort(listener.String()) // The zero value means that it is unknown.
	if address.Addr().IsUnspecified() {
		return netip.AddrFrom4([4]byte{127, 0, 0, 1})
	}
	return address.Addr()
}

// trafficMeter turns totals into recent figures. Totals since the start would bury a command that has just become
// frequent, and would show an error for months after its cause was fixed. It performs no I/O.
type trafficMeter struct {
	commands   int64 // the total at measuredAt
	measuredAt time.Time
	calls      window
	errors     window
}

func newTrafficMeter(now time.Time) *trafficMeter {
	return &trafficMeter{measuredAt: now, calls: newWindow(time.Minute), errors: newWindow(time.Hour)}
}

// measure returns the figures that derive from totals, and retains totals.Errors.
func (m *trafficMeter) measure(now time.Time, totals server.Counters) wire.ProxyTraffic {
	elapsed := max(now.Sub(m.measuredAt), time.Second) // The first interval can be arbitrarily short.
	rate := float64(totals.Commands-m.commands) / elapsed.Seconds()
	m.commands = totals.Commands
	m.measuredAt = now

	calls := map[string]int64{}
	for name, counts := range totals.ByCommand {
		calls[name] = counts.Calls
	}

	return wire.ProxyTraffic{
		CommandsPerSecond: math.Round(rate*10) / 10,
		TopCommands:       mostFrequent(m.calls.advance(calls)),
		Errors:            m.errors.advance(totals.Errors),
	}
}

// mostFrequent reduces calls to the commands that a report may contain, and returns it.
func mostFrequent(calls map[string]uint64) map[string]uint64 {
	names := slices.SortedFunc(maps.Keys(calls), func(a, b string) int {
		return cmp.Or(cmp.Compare(calls[b], calls[a]), cmp.Compare(a, b))
	})
	for _, name := range names[min(len(names), wire.MaxTopCommands):] {
		delete(calls, name)
	}
	return calls
}

// windowSteps is the number of steps in which a [window] slides.
const windowSteps = 12

// window is a sliding window over counters that only increase. It is advanced once per report.
type window struct {
	reportsPerStep int
	reports        int
	samples        []map[string]int64 // the totals at the beginning of each step, oldest first
}

func newWindow(length time.Duration) window {
	return window{reportsPerStep: int(length / windowSteps / wire.ProxyReportInterval), samples: []map[string]int64{nil}}
}

// advance returns the increase of each counter within the window, omitting those that are unchanged. It retains totals.
func (w *window) advance(totals map[string]int64) map[string]uint64 {
	increases := map[string]uint64{}
	for name, total := range totals {
		if n := total - w.samples[0][name]; n > 0 {
			increases[name] = uint64(n)
		}
	}

	w.reports++
	if w.reports%w.reportsPerStep == 0 {
		w.samples = append(w.samples[max(0, len(w.samples)+1-windowSteps):], totals)
	}
	return increases
}
