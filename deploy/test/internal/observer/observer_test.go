package observer

import (
	"context"
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func registry(leader, cluster string, epoch protocol.Epoch, version protocol.Version) wire.Cluster {
	return wire.Cluster{Leader: leader, Cluster: cluster, Maps: []wire.MapStatus{{Epoch: epoch, Version: version}}}
}

func node(uuid protocol.UUID, incarnation uint64, epoch protocol.Epoch, commit protocol.Seq, serving bool) wire.Heartbeat {
	return wire.Heartbeat{
		Name: string(uuid), UUID: uuid, Incarnation: protocol.Incarnation{Count: incarnation, Nonce: "n"},
		Maps: []protocol.MapReport{{Epoch: epoch, Commit: protocol.Position{Epoch: 1, Seq: commit}, Serving: serving}},
	}
}

func TestObserver_AcceptsValidHistory(t *testing.T) {
	o := New(new(net.Dialer).DialContext)
	o.CheckCluster(registry("m1", "c", 1, 3))
	o.CheckCluster(registry("", "", 0, 0)) // just started
	o.CheckCluster(registry("m1", "c", 2, 4))
	o.CheckNode(node("a", 1, 1, 7, true))
	o.CheckNode(node("a", 2, 1, 5, false)) // a restart may lower the commit seq
	o.CheckNode(node("a", 1, 1, 7, true))  // delayed
	o.CheckNode(node("b", 1, 2, 8, true))
	require.Empty(t, o.Violations())
	require.Equal(t, 6, o.Observations())
}

func TestObserver_DetectsViolations(t *testing.T) {
	for want, observe := range map[string]func(*Observer){
		"the registry regressed from epoch 2, version 4 to epoch 2, version 3": func(o *Observer) {
			o.CheckCluster(registry("m1", "c", 2, 4))
			o.CheckCluster(registry("m1", "c", 2, 3))
		},
		"the registry regressed from epoch 2, version 4 to epoch 1, version 5": func(o *Observer) {
			o.CheckCluster(registry("m1", "c", 2, 4))
			o.CheckCluster(registry("m1", "c", 1, 5))
		},
		"the registry changed from cluster c to cluster d": func(o *Observer) {
			o.CheckCluster(registry("m1", "c", 1, 1))
			o.CheckCluster(registry("m1", "d", 1, 1))
		},
		"a had accepted epoch 2 but reports epoch 1 in incarnation 2-n": func(o *Observer) {
			o.CheckNode(node("a", 1, 2, 7, false))
			o.CheckNode(node("a", 2, 1, 7, false))
		},
		"the commit seq of a regressed from 7 to 6 in incarnation 1-n": func(o *Observer) {
			o.CheckNode(node("a", 1, 2, 7, false))
			o.CheckNode(node("a", 1, 2, 6, false))
		},
		"epoch 2 was served by incarnation 1-n of a and by incarnation 1-n of b": func(o *Observer) {
			o.CheckNode(node("a", 1, 2, 7, true))
			o.CheckNode(node("b", 1, 2, 7, true))
		},
		"epoch 2 was served by incarnation 1-n of a and by incarnation 2-n of a": func(o *Observer) {
			o.CheckNode(node("a", 1, 2, 7, true))
			o.CheckNode(node("a", 2, 2, 7, true))
		},
	} {
		o := New(new(net.Dialer).DialContext)
		observe(o)
		require.Equal(t, []string{want}, o.Violations())
	}
}

func TestObserver_AllowsSeqResetOnlyForNewReplica(t *testing.T) {
	for name, c := range map[string]struct {
		spares, serving bool
		version         protocol.Version
		violations      int
	}{
		"a spare steps in":          {spares: true, version: 5},
		"there are no spares":       {version: 5, violations: 1},
		"in the same configuration": {spares: true, version: 3, violations: 1},
		"at a primary":              {spares: true, serving: true, version: 5, violations: 1},
	} {
		o := New(new(net.Dialer).DialContext)
		if c.spares {
			o.ExpectSpares()
		}
		before, after := node("a", 1, 2, 7, false), node("a", 1, 2, 1, c.serving)
		before.Maps[0].Version, after.Maps[0].Version = 3, c.version
		o.CheckNode(before)
		o.CheckNode(after)
		require.Len(t, o.Violations(), c.violations, name)
	}
}

func TestWatch_SkipsUnavailableProcesses(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/v1/status":
			_ = json.NewEncoder(rw).Encode(registry("m1", "c", 1, 1))
		case wire.PathProbe:
			_ = json.NewEncoder(rw).Encode(node("a", 1, 1, 1, true))
		default:
			rw.WriteHeader(http.StatusTeapot)
		}
	}))
	defer server.Close()
	ctx, cancel := context.WithCancel(t.Context())
	o, ended := New(new(net.Dialer).DialContext), make(chan struct{})
	go func() {
		defer close(ended)
		o.Watch(ctx, time.Millisecond, server.URL, []string{server.URL, "http://127.0.0.1:1", server.URL + "/nowhere"})
	}()
	require.Eventually(t, func() bool { return o.Observations() >= 4 }, 10*time.Second, time.Millisecond)
	cancel()
	<-ended
	require.Empty(t, o.Violations())
}
