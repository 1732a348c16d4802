package remote

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/reach"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// lagTimeout is how long the client stays with a monitor that has not announced what another one has.
const lagTimeout = 500 * time.Millisecond

// subscription feeds a [routeTable] from the monitors' event streams.
//
// It normally reads only the stream of the current monitor. However, a monitor with a hung disk or without a quorum keeps
// its stream alive while it misses a failover. The subscription therefore also consults all other addresses while:
//
//   - requests are stalled;
//   - the monitor marks its stream as stale, which is the only sign for a client that merely watches;
//   - the monitor has not announced a map that is in use; or
//   - it looks for another monitor, because the last one was unresponsive or out of date.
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

	isStale        bool               // the current monitor's last keep-alive was marked as stale
	stopConsulting context.CancelFunc // nil unless the other addresses are being consulted
	notConsulted   string             // the address that the consultations omit
	consultations  sync.WaitGroup
}

// run consumes events from each monitor in turn until ctx is done.
func (s *subscription) run(ctx context.Context) {
	defer s.endConsultations()

	// logged holds each monitor's last logged failure, until it responds. An outage would otherwise log every retry.
	logged := map[string]string{}

	stream := web.EventStream{HTTP: s.http, Monitors: s.routes.monitors}
	stream.OnEvent = func(monitor string, e web.Event) error {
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
		s.isStale = false
		s.routes.monitorLost(monitor, err)

		// The same fault may have made the next addresses unreachable. Other failures take no time to skip.
		if errors.Is(err, web.ErrIdleTimeout) || errors.Is(err, web.ErrMonitorStale) {
			next := (slices.Index(stream.Monitors, monitor) + 1) % len(stream.Monitors)
			s.beginConsultations(ctx, stream.Monitors[next])
		}

		if text := problem.Text(err); logged[monitor] != text {
			logged[monitor] = text
			s.routes.log.Info().Str("monitor", monitor).Err(err).Msg("monitor lost")
		}
		return nil
	}
	_ = stream.Run(ctx) // OnDisconnect never fails, so Run returns only when ctx is done.
}

// checkMonitor starts or stops consulting the other addresses. It returns web.ErrMonitorStale if the client should
// leave the current monitor.
func (s *subscription) checkMonitor(ctx context.Context, current string) error {
	if current != s.notConsulted {
		s.endConsultations() // They began under an earlier monitor.
	}

	switch {
	case s.routes.monitorLag() >= lagTimeout:
		return web.ErrMonitorStale
	case s.isStale, s.isStalled(), s.routes.hasUnannouncedMap():
		s.beginConsultations(ctx, current)
	default:
		s.endConsultations()
	}
	return nil
}

// beginConsultations opens the streams of all addresses except current, unless they are already open.
func (s *subscription) beginConsultations(ctx context.Context, current string) {
	if s.stopConsulting != nil {
		return
	}

	s.notConsulted = current
	ctx, s.stopConsulting = context.WithCancel(ctx)
	for _, address := range s.routes.monitors {
		if address != current {
			s.consultations.Go(func() { s.consult(ctx, address) })
		}
	}
}

// endConsultations closes those streams, if they are open, and waits for their goroutines.
func (s *subscription) endConsultations() {
	if s.stopConsulting != nil {
		s.stopConsulting()
		s.stopConsulting = nil
		s.consultations.Wait()
	}
}

// consult applies the newer routes that address announces, until ctx is done or it rejects the client.
func (s *subscription) consult(ctx context.Context, address string) {
	stream := web.EventStream{HTTP: s.http, Monitors: []string{address}}
	stream.OnEvent = func(_ string, e web.Event) error {
		if e.Name != wire.EventPrimary {
			return nil
		}
		return s.routes.handleEvent(address, e.Data, s.routes.updateIfNewer)
	}
	stream.OnDisconnect = func(_ string, err error) error {
		if failure := (&reach.Error{Address: address, Err: err}); failure.IsPermanent() {
			return failure
		}
		return nil
	}
	_ = stream.Run(ctx) // Only the failures of the current monitor are reported.
}
