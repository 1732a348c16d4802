package main

import (
	"context"
	"encoding/json"
	"net"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/api/etcdapi"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

func TestRunClient_WritesWithoutChangingKeys(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	c := understudytest.Start(etcdapi.Listener(ln))
	defer c.Close()
	db, err := understudy.Open(understudy.Options{Monitors: []string{ln.Addr().String()}})
	require.NoError(t, err)
	defer db.Close()
	revision, err := db.Put(t.Context(), "name", []byte("Robin"))
	require.NoError(t, err)

	// The first server is down, like a killed monitor.
	client := httpClient{http: http.DefaultClient, servers: []string{"http://127.0.0.1:0", "http://" + ln.Addr().String()}}
	_, err = toggleLease(t.Context(), client, "7")
	require.NoError(t, err, "a lease may already have been revoked")

	var log buffer
	var wg sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	wg.Go(func() { runClient(ctx, client, "client 1", zerolog.New(&log)) })
	defer wg.Wait()
	defer cancel()
	awaitWrites(t, ln.Addr(), 5)
	c.Failover()
	awaitWrites(t, ln.Addr(), 5)

	state, err := db.State(t.Context())
	require.NoError(t, err)
	require.Equal(t, map[string]string{"name": "Robin"}, state)
	entry, err := db.Get(t.Context(), "name")
	require.NoError(t, err)
	require.Equal(t, revision, entry.Revision)
	require.Empty(t, log.String())
}

// awaitWrites waits for the given number of additional writes to the default map.
func awaitWrites(t *testing.T, monitor net.Addr, more protocol.Seq) {
	t.Helper()
	writes := func() protocol.Seq {
		url := "http://" + monitor.String() + wire.PathMaps + "/" + protocol.DefaultMapName
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
		require.NoError(t, err)
		res, err := http.DefaultClient.Do(req)
		require.NoError(t, err)
		defer res.Body.Close()
		var view wire.MapStatus
		require.NoError(t, json.NewDecoder(res.Body).Decode(&view))
		return view.Size.Writes
	}
	wanted := writes() + more
	for end := time.Now().Add(time.Minute); writes() < wanted; time.Sleep(clientInterval) {
		require.False(t, time.Now().After(end), "the client is not writing")
	}
}
