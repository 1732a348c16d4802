// Package proxyreports receives the reports of local proxies, and lists the proxies for the status.
//
// Monitors and nodes each have a [Store], because a node serves the status while it reaches no monitor. Any user can forge
// a report, so the store is bounded, and no alert depends on it.
package proxyreports

import (
	"encoding/json"
	"maps"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const (
	// staleAfter is how long a report's figures are shown. It tolerates the loss of the next report.
	staleAfter = 2*wire.ProxyReportInterval + 2*time.Second
	// retention is how long a proxy is listed after its last report.
	retention = time.Hour
	// maxUserReports limits the proxies of one user, and maxReports those of all users.
	maxUserReports = 100
	maxReports     = 1000
)

// Store holds the latest report of each local proxy. It has a lock of its own, so a flood of reports cannot block a
// heartbeat. The zero value is ready to use, and is safe for concurrent use.
type Store struct {
	mu     sync.Mutex // guards latest
	latest map[runID]report
}

// runID identifies a proxy's process.
type runID struct {
	user string
	run  uint64
}

// report is a proxy's report together with what the receiver knows about its sender.
type report struct {
	wire.ProxyReport
	user, host string
	at         time.Time
	firstAt    time.Time // when the first report of this run arrived
}

func (r report) isStale(now time.Time) bool { return now.Sub(r.at) >= staleAfter }

// Receive stores the report in the body of r. It ignores unknown fields, so that later versions can add some. users may
// be nil.
func (s *Store) Receive(w http.ResponseWriter, r *http.Request, users *access.Users) error {
	body, err := httpx.ReadJSON(w, r, wire.MaxProxyReport)
	if err != nil {
		return err
	}
	received := report{user: access.UserFromContext(r.Context()), at: time.Now()}
	if err := json.Unmarshal(body, &received.ProxyReport); err != nil {
		return problem.Errorf(problem.BadRequest, "invalid JSON in proxy report: %v", err)
	}

	if err := received.Traffic.Check(); err != nil {
		return err
	}
	if err := users.CheckRead(r.Context(), received.Map); err != nil {
		return err
	}
	received.Traffic.DropUnknownNames()
	received.Access.DropUnsafe()

	if sender, err := netip.ParseAddrPort(r.RemoteAddr); err == nil {
		received.host = sender.Addr().String()
	}
	return s.add(received)
}

func (s *Store) add(r report) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	id := runID{r.user, r.RunID}
	r.firstAt = r.at
	if previous, isKnown := s.latest[id]; isKnown {
		r.firstAt = previous.firstAt
	} else if err := s.reserveLocked(r.user, r.at); err != nil {
		return err
	}

	if s.latest == nil {
		s.latest = map[runID]report{}
	}
	s.latest[id] = r
	return nil
}

// reserveLocked ensures that another report of user fits. At a limit, it evicts the oldest report if that is stale, and
// otherwise fails, so that a flood does not displace the proxies that are running.
func (s *Store) reserveLocked(user string, now time.Time) error {
	ofUser := 0
	for id := range s.latest {
		if id.user == user {
			ofUser++
		}
	}
	if ofUser < maxUserReports && len(s.latest) < maxReports {
		return nil
	}

	oldest := report{at: now}
	for _, r := range s.latest {
		freesCapacity := r.user == user || ofUser < maxUserReports
		if freesCapacity && r.at.Before(oldest.at) {
			oldest = r
		}
	}
	if !oldest.isStale(now) {
		return problem.Errorf(problem.TooLarge,
			"too many proxies report: the limits are %d per user and %d in total", maxUserReports, maxReports)
	}

	delete(s.latest, runID{oldest.user, oldest.RunID})
	return nil
}

// listener is what a proxy keeps when it restarts.
type listener struct {
	user, host, socket string
	port               uint16
	mapID              protocol.MapID
}

func (r report) listener() listener {
	return listener{user: r.user, host: r.host, socket: r.Access.Socket, port: r.Traffic.Port, mapID: r.Map}
}

// current returns one report for each proxy, in no particular order.
//
// A run counts as replaced if it has not reported since another one appeared with the same listener. The listener alone
// would not do, because containers behind NAT share theirs. Such a container is omitted only until its next report.
func (s *Store) current(now time.Time) []report {
	s.mu.Lock()
	defer s.mu.Unlock()

	maps.DeleteFunc(s.latest, func(_ runID, r report) bool { return now.Sub(r.at) >= retention })
	reports := slices.Collect(maps.Values(s.latest))

	lastStart := map[listener]time.Time{}
	for _, r := range reports {
		if r.firstAt.After(lastStart[r.listener()]) {
			lastStart[r.listener()] = r.firstAt
		}
	}
	return slices.DeleteFunc(reports, func(r report) bool { return r.at.Before(lastStart[r.listener()]) })
}
