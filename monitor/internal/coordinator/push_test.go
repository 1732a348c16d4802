package coordinator

import (
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// pushFixture is a leader's coordinator whose registry contains one node.
type pushFixture struct {
	t     *testing.T
	c     *Coordinator // set by start
	store *fakeStore
	node  registry.NodeEntry
}

func newPushFixture(t *testing.T) *pushFixture {
	node := registry.NodeEntry{Name: "app1", UUID: "u1", Incarnation: protocol.Incarnation{Count: 1, Nonce: "b"}, Address: "app1:1"}
	store := &fakeStore{state: registryAt(1), isLeader: true}
	store.state.Nodes = map[string]registry.NodeEntry{node.Name: node}
	return &pushFixture{t: t, store: store, node: node}
}

// start starts the coordinator, which pushes the initial state. serve handles all requests to the node.
func (f *pushFixture) start(serve roundTrip) {
	metrics, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(f.t, err)
	f.c = New(Options{
		Name: "m1", Membership: fakeMembership{}, Store: f.store, Config: failover.DefaultConfig(),
		OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
	})
	f.c.caller.client.Transport = serve
	f.c.caller.probeClient.Transport = serve

	f.c.start(f.t.Context())
	f.t.Cleanup(func() { f.c.timer.Stop() })
}

// heartbeat returns a heartbeat in which the node reports replicas.
func (f *pushFixture) heartbeat(replicas ...protocol.MapReport) *wire.Heartbeat {
	return &wire.Heartbeat{
		V:       wire.Format,
		Cluster: "c", Name: f.node.Name, UUID: f.node.UUID, Incarnation: f.node.Incarnation, Address: f.node.Address,
		Maps: replicas,
	}
}

// response returns the node's response to a push or probe.
func (f *pushFixture) response(replicas ...protocol.MapReport) (*http.Response, error) {
	w := httptest.NewRecorder()
	err := json.NewEncoder(w).Encode(f.heartbeat(replicas...))
	return w.Result(), err
}

type roundTrip func(*http.Request) (*http.Response, error)

func (r roundTrip) RoundTrip(req *http.Request) (*http.Response, error) { return r(req) }

// A failover of many maps changes the registry repeatedly while a node is still processing an earlier state. The node
// then receives only the latest state.
func TestPush_SendsOnlyLatestStateToBusyNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newPushFixture(t)
		got := make(chan protocol.Version, 100)
		f.start(func(r *http.Request) (*http.Response, error) {
			var a wire.Assignment
			if err := json.NewDecoder(r.Body).Decode(&a); err != nil {
				return nil, err
			}
			got <- a.Maps[0].Version
			time.Sleep(100 * time.Millisecond)
			return f.response()
		})

		for epoch := protocol.Epoch(2); epoch <= 50; epoch++ {
			time.Sleep(time.Millisecond)
			f.store.catchUp(epoch)
			f.store.mu.Lock()
			f.store.state.Nodes = map[string]registry.NodeEntry{"app1": f.node}
			f.store.mu.Unlock()
			f.c.RegistryChanged()
			f.c.step(func(time.Time) {})
		}
		time.Sleep(200 * time.Millisecond)
		f.c.stop()
		f.c.workers.Wait()

		close(got)
		var versions []protocol.Version
		for v := range got {
			versions = append(versions, v)
		}
		require.Equal(t, []protocol.Version{1, 2, 50}, versions)
	})
}

// With many maps, a node that sends heartbeats receives deltas in their responses. Any other node needs a push.
func TestPush_PrefersNotifyWithManyMaps(t *testing.T) {
	const notify, assign = wire.PathNotify, wire.PathAssign
	for name, tc := range map[string]struct {
		maps   protocol.MapID
		beats  bool
		status int // of the response to a notification; 0 for none
		want   []string
	}{
		"few maps":      {9, true, http.StatusNoContent, []string{assign}},
		"heartbeats":    {10, true, http.StatusNoContent, []string{notify}},
		"no heartbeats": {10, false, http.StatusNoContent, []string{notify, assign}},
		"refused":       {10, true, http.StatusNotFound, []string{notify, assign}},
		"dead":          {10, false, 0, []string{notify}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newPushFixture(t)
				for id := range tc.maps {
					f.store.state.Maps[id] = protocol.MapConfig{Map: id}
				}
				var paths []string
				f.start(func(r *http.Request) (*http.Response, error) {
					paths = append(paths, r.URL.Path)
					if r.URL.Path != notify || tc.status == 0 {
						return nil, net.ErrClosed
					}
					w := httptest.NewRecorder()
					w.WriteHeader(tc.status)
					return w.Result(), nil
				})
				f.c.workers.Wait()
				paths = nil

				f.c.mu.Lock()
				if tc.beats {
					require.NoError(t, f.c.rules.HandleHeartbeat(f.heartbeat().NodeReport, time.Now()))
				}
				f.c.pushTo(f.node.Name)
				f.c.mu.Unlock()
				f.c.workers.Wait()
				require.Equal(t, tc.want, paths)
			})
		})
	}
}

// A probe without the assignment does not carry this monitor's address, so a push must follow in case the node does not
// know it.
func TestPush_FollowsProbeWithoutAssignment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newPushFixture(t)
		var paths []string
		f.start(func(r *http.Request) (*http.Response, error) {
			paths = append(paths, r.URL.Path)
			return f.response()
		})
		f.c.workers.Wait()
		paths = nil

		f.c.probe(t.Context(), failover.Effect{Node: f.node.Name, Address: f.node.Address, Timeout: time.Second}, true)
		f.c.workers.Wait()
		require.Equal(t, []string{wire.PathProbe, wire.PathAssign}, paths)
	})
}

// A node responds to a push before it has taken over, and sends a heartbeat once it serves. They use different
// connections, so the heartbeat can arrive first.
func TestPush_ResponseDoesNotReplaceLaterHeartbeat(t *testing.T) {
	for name, overtaken := range map[string]bool{"a heartbeat overtakes the response": true, "no heartbeat arrives": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				promoted, serving := protocol.MapReport{Epoch: 1}, protocol.MapReport{Epoch: 1, Serving: true}

				f := newPushFixture(t)
				respond := make(chan struct{})
				f.start(func(*http.Request) (*http.Response, error) {
					<-respond
					return f.response(promoted)
				})

				want := promoted
				if overtaken {
					want = serving
					_, err := f.c.Heartbeat(nil, f.heartbeat(serving))
					require.NoError(t, err)
				}
				close(respond)
				f.c.workers.Wait()

				f.c.step(func(time.Time) { require.Equal(t, []protocol.MapReport{want}, f.c.rules.Nodes()[0].Report.Maps) })
			})
		})
	}
}
