package server

import (
	"cmp"
	"context"
	"time"

	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/tally"
	"understudy.example/pkg/transport/wire"
)

// requests has the last hour's requests of the whole cluster, for the page. Each monitor counts for
// itself, so the next leader has them too. Its methods may be called concurrently.
type requests struct {
	hour   *tally.Hour
	own    *tally.Counter
	others func() map[string]wire.Waits // by monitor
}

func newRequests(others func() map[string]wire.Waits) *requests {
	r := &requests{hour: tally.NewHour(), own: tally.NewCounter(), others: others}
	r.hour.Hear("", 0, r.own.Read()) // the first report adds nothing
	return r
}

// heard counts what a node reports. Version 0.1.0 reports only its answers.
func (r *requests) heard(hb *wire.Heartbeat) {
	w := hb.Waits
	w.Run = cmp.Or(w.Run, int64(hb.Boot.Count))
	r.hour.Hear("node "+hb.Name, hb.Requests.Sum(), w)
}

// gather counts what the monitors have seen.
func (r *requests) gather() {
	r.hour.Hear("", 0, r.own.Read())
	for name, w := range r.others() {
		r.hour.Hear("monitor "+name, 0, w)
	}
}

// run gathers each second, until ctx ends.
func (r *requests) run(ctx context.Context) error {
	for wake.Sleep(ctx, wake.Until(time.Second)) == nil {
		r.gather()
	}
	return nil
}

// summary returns the hour until now.
func (r *requests) summary() *tally.Summary {
	r.gather()
	return new(r.hour.Summary())
}
