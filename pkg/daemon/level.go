package daemon

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// levelQueryTimeout limits one round of queries, and levelRetryDelay is the pause before the next.
	levelQueryTimeout = time.Second
	levelRetryDelay   = 250 * time.Millisecond
	// levelProofTimeout is how long the monitors have to start and elect a leader.
	levelProofTimeout = 10 * time.Second
)

// CheckFinalized returns [protocol.ErrNotFinalized] if this process must not run in its cluster. It must be called before
// [Options.Secure], and before the data directory is modified.
//
// [protocol.MinSupportedLevel] on disk is proof. A lower level is not, because the process may have been down when the
// upgrade was finalized, so the monitors decide. If none responds, only a process without data may start.
func (o Options) CheckFinalized(ctx context.Context, stored protocol.StoredLevel, monitors []string) error {
	monitors = slices.DeleteFunc(slices.Concat(monitors, stored.Monitors), func(address string) bool {
		return address == o.Address() || strings.Contains(address, "://") // A witness bucket knows no level.
	})
	switch {
	case stored.IsSupported || (len(monitors) == 0 && !stored.HasData):
		return nil
	case len(monitors) == 0:
		return protocol.ErrNotFinalized
	}

	// A member may read the status only on behalf of a user, so connect as the CLI does.
	o.Log = zerolog.Nop()
	if err := o.Secure(access.Peer{Role: access.RoleClient, Name: o.Name}); err != nil {
		return err
	}
	transport := &http.Transport{DialContext: o.Network.DialNew, DisableKeepAlives: true}
	client := &http.Client{Transport: access.Transport(transport)}
	defer client.CloseIdleConnections()

	isFinalized := func(c wire.Cluster) bool {
		return c.FeatureLevel >= protocol.MinSupportedLevel && (c.Cluster == stored.Cluster || !stored.HasData)
	}
	for start := time.Now(); time.Since(start) < levelProofTimeout; {
		switch statuses := queryStatuses(ctx, client, monitors); {
		case slices.ContainsFunc(statuses, isFinalized):
			return nil
		case slices.ContainsFunc(statuses, servesBelowMinLevel):
			return protocol.ErrNotFinalized
		case !stored.HasData:
			return nil
		}

		if err := wake.Sleep(ctx, levelRetryDelay); err != nil {
			return err
		}
	}
	return fmt.Errorf("no monitor has confirmed the feature level: start the monitors. If they run, %w",
		protocol.ErrNotFinalized)
}

// servesBelowMinLevel tells an old cluster from a new one, which is also at level 0 until just before it serves.
func servesBelowMinLevel(c wire.Cluster) bool {
	return c.FeatureLevel < protocol.MinSupportedLevel &&
		slices.ContainsFunc(c.Maps, func(m wire.MapStatus) bool { return m.Serving })
}

// queryStatuses returns the status of each monitor, which is empty if it does not respond. It stops waiting once one
// that knows a leader has.
func queryStatuses(ctx context.Context, client *http.Client, monitors []string) []wire.Cluster {
	ctx, cancel := context.WithTimeout(ctx, levelQueryTimeout)
	defer cancel()

	statuses := make([]wire.Cluster, len(monitors))
	var queries sync.WaitGroup
	for i, address := range monitors {
		queries.Go(func() {
			err := web.Call(ctx, client, http.MethodGet, address, wire.PathClusterStatus, nil, &statuses[i])
			if err == nil && statuses[i].Leader != "" {
				cancel()
			}
		})
	}
	queries.Wait()
	return statuses
}
