package clusterclient

import (
	"context"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// lagTimeout is how long the client stays with a monitor that has not announced what another one has.
const lagTimeout = 500 * time.Millisecond

// hintDelay is how long the configured addresses must keep failing after a hint has led to a working monitor, before a hint
// may become the current monitor. Until then, hints are only consulted. A client that moved to a node whenever its monitor
// restarted would be slower to notice that node's failure.
const hintDelay = 10 * time.Second

// subscription feeds a [routeTable] from the monitors' event streams.
//
// It normally reads only the stream of the current monitor. However, a monitor with a hung disk or without a quorum keeps
// its stream alive while it misses a failover. The subscription therefore also consults all other addresses while:
//
//   - requests are stalled;
//   - the monitor marks its stream as stale, which is the only sign for a client that merely watches;
//   - the monitor has not announced a map that is in use; or
//   - it looks for another monitor.
//
// Trying the addresses in turn would be too slow: each unreachable one takes a second, and a client could leave a healthy
// monitor just before that announces the new primary.
//
// The current monitor's keep-alives drive all checks, so an idle client needs no timer. The goroutine of run owns the
// mutable fields.
type subscription struct {
	routes    *routeTable
	http      *http.Client
	isStalled func() bool // reports whether requests are stalled

	isStale       bool              // the current monitor's last keep-alive was marked as stale
	lostAt        time.Time         // when the last monitor was lost
	consultations map[string]func() // stops the consultation of each address

	// hintWorks reports that a hint has had a working monitor throughout a [hintDelay] that ended after lostAt. The
	// consultations set it.
	hintWorks atomic.Bool
}

// run consumes events from each monitor in turn until ctx is done.
func (s *subscription) run(ctx context.Context) {
	s.consultations = map[string]func(){}
	defer s.consultOnly(ctx, nil)

	// logged holds each monitor's last logged failure, until it responds. An outage would otherwise log every retry.
	logged := map[string]string{}

	stream := httpx.EventStream{HTTP: s.http, Monitors: s.routes.addresses.configured}
	stream.OnEvent = func(monitor string, e httpx.Event) error {
		switch e.Name {
		case wire.EventPrimary:
			if err := s.routes.handleEvent(monitor, e.Data, s.routes.update); err != nil {
				return err
			}
			delete(logged, monitor)
		case "":
			s.routes.recordKeepAlive()
			s.isStale = e.IsStale
		}
		return s.checkMonitor(ctx, monitor)
	}
	stream.OnDisconnect = func(monitor string, err error) error {
		if monitor == s.routes.currentMonitor() {
			s.lostAt = time.Now()
			s.hintWorks.Store(false)
		}
		stream.Monitors = s.nextMonitors(monitor)
		s.isStale = false
		s.routes.monitorLost(monitor, err)

		// The same fault may have made the next addresses unreachable.
		s.consultOthers(ctx, stream.Monitors[0])

		if text := problem.Text(err); logged[monitor] != text {
			logged[monitor] = text
			s.routes.log.Info().Str("monitor", monitor).Err(err).Msg("monitor lost")
		}
		return nil
	}
	_ = stream.Run(ctx) // OnDisconnect never fails, so Run returns only when ctx is done.
}

// nextMonitors returns the addresses to try, in order, after the stream of lost has failed.
func (s *subscription) nextMonitors(lost string) []string {
	addresses := s.routes.addresses.configured
	if s.hintWorks.Load() && time.Since(s.lostAt) >= hintDelay {
		addresses = s.routes.addresses.all()
	}

	next := slices.Index(addresses, lost) + 1
	return slices.Concat(addresses[next:], addresses[:next])
}

// checkMonitor starts or stops consulting the other addresses. It returns httpx.ErrMonitorStale if the client should
// leave the current monitor.
func (s *subscription) checkMonitor(ctx context.Context, current string) error {
	switch {
	case s.routes.monitorLag() >= lagTimeout:
		return httpx.ErrMonitorStale
	case s.isStale, s.isStalled(), s.routes.hasUnannouncedMap():
		s.consultOthers(ctx, current)
	default:
		s.consultOnly(ctx, nil)
	}
	return nil
}

// consultOthers keeps a stream open to every address except current.
func (s *subscription) consultOthers(ctx context.Context, current string) {
	others := slices.DeleteFunc(s.routes.addresses.all(), func(address string) bool { return address == current })
	s.consultOnly(ctx, others)
}

// consultOnly opens a stream to each of addresses that has none, and closes all others.
func (s *subscription) consultOnly(ctx context.Context, addresses []string) {
	for address, stop := range s.consultations {
		if !slices.Contains(addresses, address) {
			stop()
			delete(s.consultations, address)
		}
	}

	for _, address := range addresses {
		if s.consultations[address] == nil {
			s.consultations[address] = s.startConsultation(ctx, address)
		}
	}
}

// startConsultation runs [subscription.consult] in a goroutine. stop cancels that, and waits for it to exit.
func (s *subscription) startConsultation(ctx context.Context, address string) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { s.consult(ctx, address) })

	return func() {
		cancel()
		running.Wait()
	}
}

// consult applies the newer routes that address announces, until ctx is done or it rejects the client.
func (s *subscription) consult(ctx context.Context, address string) {
	lastFault := time.Now()
	stream := httpx.EventStream{HTTP: s.http, Monitors: []string{address}}
	stream.OnEvent = func(_ string, e httpx.Event) error {
		if e.IsStale {
			lastFault = time.Now()
		}
		if time.Since(lastFault) >= hintDelay && s.routes.addresses.isHint(address) {
			s.hintWorks.Store(true)
		}

		if e.Name != wire.EventPrimary {
			return nil
		}
		return s.routes.handleEvent(address, e.Data, s.routes.updateIfNewer)
	}
	stream.OnDisconnect = func(_ string, err error) error {
		lastFault = time.Now()
		if failure := (&addrlist.Error{Address: address, Err: err}); failure.IsPermanent() {
			return failure
		}
		return nil
	}
	_ = stream.Run(ctx) // Only the failures of the current monitor are reported.
}
