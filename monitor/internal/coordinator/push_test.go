package coordinator

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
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

// A failover of many maps changes the registry repeatedly while a node is still processing an earlier state. The node
// then receives only the latest state.
func TestPush_SendsOnlyLatestStateToBusyNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		incarnation := protocol.Incarnation{Count: 1, Nonce: "b"}
		node := registry.NodeEntry{Name: "app1", UUID: "u1", Incarnation: incarnation, Address: "app1:1"}
		got := make(chan protocol.Version, 100)
		serve := func(conn net.Conn) {
			defer conn.Close()
			in := bufio.NewReader(conn)
			for {
				req, err := http.ReadRequest(in)
				if err != nil {
					return
				}
				var a wire.Assignment
				if json.NewDecoder(req.Body).Decode(&a) != nil {
					return
				}
				got <- a.Maps[0].Version
				time.Sleep(100 * time.Millisecond)
				hb, _ := json.Marshal(wire.Heartbeat{
					V: wire.Format,
					NodeReport: protocol.NodeReport{
						Cluster: "c", Name: node.Name, UUID: node.UUID, Incarnation: incarnation, Address: node.Address,
					},
				})
				fmt.Fprintf(conn, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", len(hb), hb)
			}
		}
		store := &fakeStore{state: registryAt(1), isLeader: true}
		store.state.Nodes = map[string]registry.NodeEntry{"app1": node}
		metrics, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: store, Config: failover.DefaultConfig(),
			Dial: func(context.Context, string, string) (net.Conn, error) {
				client, server := net.Pipe()
				go serve(server)
				return client, nil
			},
			OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
		})
		c.start(t.Context())
		for epoch := protocol.Epoch(2); epoch <= 50; epoch++ {
			time.Sleep(time.Millisecond)
			store.catchUp(epoch)
			store.mu.Lock()
			store.state.Nodes = map[string]registry.NodeEntry{"app1": node}
			store.mu.Unlock()
			c.RegistryChanged()
			c.step(func(time.Time) {})
		}
		time.Sleep(200 * time.Millisecond)
		c.stop()
		c.workers.Wait()
		c.timer.Stop()
		c.caller.client.CloseIdleConnections()
		synctest.Wait()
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
				node := registry.NodeEntry{Name: "app1", UUID: "u1", Incarnation: protocol.Incarnation{Count: 1, Nonce: "b"}, Address: "app1:1"}
				store := &fakeStore{state: registryAt(1), isLeader: true}
				store.state.Nodes = map[string]registry.NodeEntry{"app1": node}
				for id := range tc.maps {
					store.state.Maps[id] = protocol.MapConfig{Map: id}
				}
				metrics, err := NewMetrics(prometheus.NewRegistry())
				require.NoError(t, err)
				c := New(Options{
					Name: "m1", Membership: fakeMembership{}, Store: store, Config: failover.DefaultConfig(),
					OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
				})
				var paths []string
				c.caller.client.Transport = roundTrip(func(r *http.Request) (*http.Response, error) {
					paths = append(paths, r.URL.Path)
					if r.URL.Path != notify || tc.status == 0 {
						return nil, net.ErrClosed
					}
					w := httptest.NewRecorder()
					w.WriteHeader(tc.status)
					return w.Result(), nil
				})
				c.start(t.Context())
				defer c.timer.Stop()
				c.workers.Wait()
				paths = nil
				c.mu.Lock()
				if tc.beats {
					report := protocol.NodeReport{Cluster: "c", Name: node.Name, UUID: node.UUID, Incarnation: node.Incarnation, Address: node.Address}
					require.NoError(t, c.rules.HandleHeartbeat(report, time.Now()))
				}
				c.pushTo(node.Name)
				c.mu.Unlock()
				c.workers.Wait()
				require.Equal(t, tc.want, paths)
			})
		})
	}
}

type roundTrip func(*http.Request) (*http.Response, error)

func (r roundTrip) RoundTrip(req *http.Request) (*http.Response, error) { return r(req) }

// A probe without the assignment does not carry this monitor's address, so a push must follow in case the node does not
// know it.
func TestPush_FollowsProbeWithoutAssignment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := registry.NodeEntry{Name: "app1", UUID: "u1", Incarnation: protocol.Incarnation{Count: 1, Nonce: "b"}, Address: "app1:1"}
		store := &fakeStore{state: registryAt(1), isLeader: true}
		store.state.Nodes = map[string]registry.NodeEntry{"app1": node}
		metrics, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: fakeMembership{}, Store: store, Config: failover.DefaultConfig(),
			OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
		})
		var paths []string
		c.caller.client.Transport = roundTrip(func(r *http.Request) (*http.Response, error) {
			paths = append(paths, r.URL.Path)
			report := protocol.NodeReport{Cluster: "c", Name: node.Name, UUID: node.UUID, Incarnation: node.Incarnation, Address: node.Address}
			w := httptest.NewRecorder()
			err := json.NewEncoder(w).Encode(wire.Heartbeat{V: wire.Format, NodeReport: report})
			return w.Result(), err
		})
		c.caller.probeClient.Transport = c.caller.client.Transport
		c.start(t.Context())
		defer c.timer.Stop()
		c.workers.Wait()
		paths = nil
		c.probe(t.Context(), failover.Effect{Node: node.Name, Address: node.Address, Timeout: time.Second}, true)
		c.workers.Wait()
		require.Equal(t, []string{wire.PathProbe, wire.PathAssign}, paths)
	})
}

// A node responds to a push before it has taken over, and sends a heartbeat once it serves. They use different
// connections, so the heartbeat can arrive first.
func TestPush_ResponseDoesNotReplaceLaterHeartbeat(t *testing.T) {
	for name, overtaken := range map[string]bool{"a heartbeat overtakes the response": true, "no heartbeat arrives": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				node := registry.NodeEntry{Name: "app1", UUID: "u1", Incarnation: protocol.Incarnation{Count: 1, Nonce: "b"}, Address: "app1:1"}
				reportWith := func(replica protocol.MapReport) *wire.Heartbeat {
					return &wire.Heartbeat{V: wire.Format, NodeReport: protocol.NodeReport{
						Cluster: "c", Name: node.Name, UUID: node.UUID, Incarnation: node.Incarnation, Address: node.Address,
						Maps: []protocol.MapReport{replica},
					}}
				}
				promoted, serving := protocol.MapReport{Epoch: 1}, protocol.MapReport{Epoch: 1, Serving: true}

				store := &fakeStore{state: registryAt(1), isLeader: true}
				store.state.Nodes = map[string]registry.NodeEntry{"app1": node}
				metrics, err := NewMetrics(prometheus.NewRegistry())
				require.NoError(t, err)
				c := New(Options{
					Name: "m1", Membership: fakeMembership{}, Store: store, Config: failover.DefaultConfig(),
					OnRegistry: func(registry.Registry) {}, DiskErr: func() error { return nil }, Metrics: metrics, Log: zerolog.Nop(),
				})
				respond := make(chan struct{})
				c.caller.client.Transport = roundTrip(func(*http.Request) (*http.Response, error) {
					<-respond
					w := httptest.NewRecorder()
					err := json.NewEncoder(w).Encode(reportWith(promoted))
					return w.Result(), err
				})
				c.start(t.Context()) // pushes the initial state
				defer c.timer.Stop()

				want := promoted
				if overtaken {
					want = serving
					_, err := c.Heartbeat(nil, reportWith(serving))
					require.NoError(t, err)
				}
				close(respond)
				c.workers.Wait()

				c.step(func(time.Time) { require.Equal(t, []protocol.MapReport{want}, c.rules.Nodes()[0].Report.Maps) })
			})
		})
	}
}
