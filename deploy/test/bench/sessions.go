package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"understudy.example/deploy/test/bench/internal/resync"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/understudy"
)

const (
	// sessionsTimeout bounds a whole run of bench sessions, and is the TTL of the sessions that must outlast it.
	sessionsTimeout = time.Hour
	// sessionsPerFill is the number of sessions per transaction while the map is filled.
	sessionsPerFill = 500
	// The steady load adds churnSessions every churnInterval, which expire after churnTTL.
	churnSessions = 20
	churnInterval = 10 * time.Millisecond
	churnTTL      = 5 * time.Second
)

// sessionsResult holds the results of bench sessions.
type sessionsResult struct {
	InSyncChanges   int     `json:"in_sync_changes"` // before the kill
	Sessions        int     `json:"sessions"`
	FillS           float64 `json:"fill_s"`
	BytesPerSession int64   `json:"bytes_per_session"` // the highest resident size of any node, divided by Sessions
	Expired         int     `json:"expired"`
	SteadyPauseMS   int64   `json:"steady_pause_ms"`
	CrashPauseMS    int64   `json:"crash_pause_ms"`
}

// runSessions fills one map with expiring keys, lets further keys expire steadily, and then kills the primary.
func runSessions(ctx context.Context, args []string, stdout io.Writer) error {
	var settings common
	fs := newFlags("sessions", stdout, &settings)
	sessions := fs.Int("sessions", 5_000_000, "`number` of keys with a TTL, each of 40 + 100 bytes")
	duration := fs.Duration("duration", 30*time.Second, "length of the steady load, both before and after the kill")
	if err := settings.parse(fs, args); err != nil {
		return err
	}
	if *sessions < 1 || *duration <= 0 || settings.nodes < 2 {
		return fmt.Errorf("%w: -sessions and -duration must be positive, and -nodes at least 2", errUsage)
	}

	ctx, cancel := context.WithTimeout(ctx, sessionsTimeout)
	defer cancel()
	dir, remove, err := tempDir()
	if err != nil {
		return err
	}
	defer remove()
	sub, cleanup, err := newSubject(ctx, dir, clusterSpec{nodes: settings.nodes})
	if err != nil {
		return err
	}
	defer cleanup()

	client, err := understudy.Open(understudy.Options{Monitors: sub.MonitorURLs()})
	if err != nil {
		return err
	}
	defer client.Close()

	r, err := (&sessionLoad{subject: sub, client: client}).measure(ctx, *sessions, *duration)
	if err != nil {
		return err
	}
	if err := r.print(stdout, settings.format); err != nil {
		return err
	}

	// The figures took minutes to obtain, so they are printed even if the run fails here.
	if r.InSyncChanges > 0 {
		return fmt.Errorf("the in-sync set changed %d times without a fault", r.InSyncChanges)
	}
	return nil
}

func (r sessionsResult) print(w io.Writer, format string) error {
	if format == "json" {
		return writeJSON(w, r)
	}
	_, err := fmt.Fprintf(w, "%d sessions written in %.0f s, at most %d resident bytes each\n"+
		"%d more expired, with no failover and a longest write of %d ms\nlongest pause after a crash: %d ms\n",
		r.Sessions, r.FillS, r.BytesPerSession, r.Expired, r.SteadyPauseMS, r.CrashPauseMS)
	return err
}

// sessionLoad writes sessions to the default map, and samples the processes' memory.
type sessionLoad struct {
	subject
	client     *understudy.Client
	written    int
	peakMemory int64
}

func (l *sessionLoad) measure(ctx context.Context, sessions int, duration time.Duration) (r sessionsResult, err error) {
	before, err := l.Status(ctx)
	if err != nil {
		return r, err
	}

	start := time.Now()
	for l.written < sessions {
		if err := l.write(ctx, min(sessionsPerFill, sessions-l.written), sessionsTimeout); err != nil {
			return r, err
		}
	}
	r = sessionsResult{Sessions: sessions, FillS: time.Since(start).Seconds()}

	if r.SteadyPauseMS, err = l.churn(ctx, duration); err != nil {
		return r, err
	}
	after, err := l.Status(ctx)
	if err != nil {
		return r, err
	}
	if after.Maps[0].Epoch != before.Maps[0].Epoch {
		return r, fmt.Errorf("the primary changed without a fault: epoch %d", after.Maps[0].Epoch)
	}
	r.InSyncChanges = int(after.Maps[0].Version - before.Maps[0].Version)
	r.Expired = l.written - after.Maps[0].Size.Keys

	// Kill returns once the kernel has freed the process's memory. A client would have waited during that time too.
	killedAt := time.Now()
	if err := l.Kill(after.Maps[0].Primary); err != nil {
		return r, err
	}
	exitMS := time.Since(killedAt).Milliseconds()

	longestMS, err := l.churn(ctx, duration)
	r.CrashPauseMS = exitMS + longestMS
	r.BytesPerSession = l.peakMemory / int64(sessions)
	return r, err
}

// churn adds short-lived sessions for the given duration, and returns the longest write in milliseconds.
func (l *sessionLoad) churn(ctx context.Context, duration time.Duration) (longestMS int64, err error) {
	for end := time.Now().Add(duration); err == nil && time.Now().Before(end); {
		start := time.Now()
		err = l.write(ctx, churnSessions, churnTTL)
		longestMS = max(longestMS, time.Since(start).Milliseconds())
		err = errors.Join(err, sleep(ctx, churnInterval-time.Since(start)))
	}
	return longestMS, err
}

// write adds n sessions in one transaction.
func (l *sessionLoad) write(ctx context.Context, n int, ttl time.Duration) error {
	var txn kv.Txn
	for range n {
		l.written++
		key := fmt.Sprintf("session/%032x", uint64(l.written)*0x9e3779b97f4a7c15) // scattered, like random IDs
		txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: key, Value: strings.Repeat("v", 100), TTL: ttl})
	}
	_, err := l.client.Txn(ctx, txn)

	for _, p := range l.Processes() {
		l.peakMemory = max(l.peakMemory, resync.Process{PID: p.PID}.Memory())
	}
	return err
}
