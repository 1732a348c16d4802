package coordinator

import (
	"context"
	"errors"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// versionOneStore is a store in which every map is at version 1.
type versionOneStore struct {
	fakeStore
	applied atomic.Int64
}

func (v *versionOneStore) Apply(_ context.Context, c registry.Command) (registry.Registry, error) {
	change := c.ChangeInSync
	if change.Version != 1 {
		return v.State(), problem.Errorf(problem.StaleVersion, "map %d is at version 1", change.Map)
	}
	v.applied.Add(1)
	return registry.Registry{Maps: map[protocol.MapID]protocol.MapConfig{change.Map: {Map: change.Map, Version: 2}}}, nil
}

// proposeVersions proposes one change each for maps 0, 1, 2 and so on, based on the given versions.
func proposeVersions(t *testing.T, versions []protocol.Version) (wire.ProposalResponse, int, error) {
	var changes []protocol.ChangeInSync
	for i, version := range versions {
		changes = append(changes, protocol.ChangeInSync{Map: protocol.MapID(i), Version: version})
	}
	store := &versionOneStore{state: registryAt(1)}
	c := New(Options{Store: store, Membership: fakeMembership{}, Config: failover.DefaultConfig(), Log: zerolog.Nop()})
	c.start(t.Context())
	defer c.timer.Stop()
	response, err := c.Propose(t.Context(),
		&wire.Proposal{V: wire.Format, Cluster: "c", Change: changes[0], More: changes[1:]})
	return response, int(store.applied.Load()), err
}

func TestPropose_AppliesChangesIndependently(t *testing.T) {
	response, _, err := proposeVersions(t, []protocol.Version{0, 1, 0, 1})
	require.NoError(t, err)
	require.Equal(t, protocol.MapConfig{Map: 1, Version: 2}, response.Config)
	require.Equal(t, []protocol.MapConfig{{Map: 3, Version: 2}}, response.More)

	_, _, err = proposeVersions(t, []protocol.Version{0, 0})
	require.Equal(t, problem.StaleVersion, problem.CodeOf(err))
}

func TestPropose_LimitsChangeCount(t *testing.T) {
	for _, count := range []int{wire.MaxChanges - 1, wire.MaxChanges, wire.MaxChanges + 1} {
		versions := make([]protocol.Version, count)
		for i := range versions {
			versions[i] = 1
		}
		response, applied, err := proposeVersions(t, versions)
		if count > wire.MaxChanges {
			require.Equal(t, problem.BadRequest, problem.CodeOf(err))
			require.Zero(t, applied)
			continue
		}
		require.NoError(t, err)
		require.Equal(t, count, applied)
		require.Len(t, response.More, count-1)
	}
}

// A stopping monitor unblocks callers that are waiting for a primary change.
func TestChangePrimary_ReturnsWhenStopped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		metrics, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: &fakeStore{state: registryAt(1), isLeader: true}, Config: failover.DefaultConfig(),
			Dial:       func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("connection refused") },
			OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
		})
		accepted := func(*failover.Monitor, time.Time) (uint64, error) { return 1, nil }
		ctx, cancel := context.WithCancel(t.Context())
		result := make(chan error, 1)
		go func() { result <- c.Run(ctx) }()
		response := make(chan error, 1)
		go func() {
			_, err := c.ChangePrimary(t.Context(), accepted)
			response <- err
		}()
		time.Sleep(50 * time.Millisecond)
		start := time.Now()
		cancel()
		require.NoError(t, <-result)
		require.Equal(t, problem.OutcomeUnknown, problem.CodeOf(<-response))
		require.Zero(t, time.Since(start))
		_, err = c.ChangePrimary(t.Context(), accepted)
		require.ErrorIs(t, err, ErrStopped)
	})
}

// A node abandons a connection during a partition, but its kernel keeps retransmitting. The last heartbeat and the
// close can arrive seconds after the node has reconnected.
func TestHeartbeat_IgnoresOvertakenHeartbeat(t *testing.T) {
	type beat struct {
		conn string
		sent int64 // the node's clock, in seconds; also reported as the epoch, to identify the report
	}
	for name, tc := range map[string]struct {
		arrivals      []beat
		closed        string
		wantEpoch     protocol.Epoch
		wantSuspected bool
	}{
		"late close":                    {[]beat{{"a", 1}, {"b", 2}}, "a", 2, false},
		"late heartbeat and close":      {[]beat{{"a", 1}, {"b", 3}, {"a", 2}}, "a", 3, false},
		"late first heartbeat":          {[]beat{{"b", 2}, {"a", 1}}, "a", 2, false},
		"crash after a late heartbeat":  {[]beat{{"a", 1}, {"b", 3}, {"a", 2}}, "b", 3, true},
		"two addresses of one monitor":  {[]beat{{"a", 1}, {"b", 2}, {"a", 3}}, "b", 3, false},
		"clock steps back":              {[]beat{{"a", 9}, {"a", 1}}, "a", 1, true},
		"clock steps back in partition": {[]beat{{"a", 9}, {"b", 1}, {"b", 2}}, "a", 2, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newPushFixture(t)
				f.start(func(r *http.Request) (*http.Response, error) {
					<-r.Context().Done()
					return nil, r.Context().Err()
				})

				for _, b := range tc.arrivals {
					hb := f.heartbeat(protocol.MapReport{Epoch: protocol.Epoch(b.sent)})
					hb.Sent = time.Unix(b.sent, 0)
					assignment, err := f.c.Heartbeat(b.conn, hb)
					require.NoError(t, err)
					require.NotNil(t, assignment)
				}
				f.c.ConnClosed(tc.closed)

				var node failover.NodeState
				f.c.step(func(time.Time) { node = f.c.rules.Nodes()[0] })
				require.Equal(t, tc.wantSuspected, node.Suspected)
				require.Equal(t, tc.wantEpoch, node.Report.Maps[0].Epoch)
			})
		})
	}
}
