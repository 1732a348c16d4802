package clusterclient

import (
	"context"
	"errors"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestRouteTable_IgnoresStaleEvents(t *testing.T) {
	v := newRouteTable(fixedAddresses(), zerolog.Nop())
	update := func(epoch protocol.Epoch, version protocol.Version, name string) {
		_, err := v.update("m", wire.PrimaryEvent{Cluster: "c", Epoch: epoch, Version: version, Name: name, Address: name})
		require.NoError(t, err)
	}
	update(3, 7, "a")
	first, changed := v.get(0)
	require.Equal(t, wire.PrimaryEvent{Cluster: "c", Name: "a", Address: "a", Epoch: 3, Version: 7}, first.Primary)
	update(2, 8, "b")
	update(3, 6, "b")
	update(3, 7, "a")
	select {
	case <-changed:
		require.Fail(t, "a stale event changed the route")
	default:
	}
	update(4, 9, "b")
	<-changed
	next, _ := v.get(0)
	require.Equal(t, "b", next.Primary.Name)
}

func TestRouteTable_LogsRepeatedFailureOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		table := newRouteTable(fixedAddresses("m1:1", "m2:1"), zerolog.New(&log))
		dial := func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("connection refused") }
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		events := subscription{routes: table, http: &http.Client{Transport: &http.Transport{DialContext: dial}}}
		events.run(ctx)
		require.Equal(t, 2, strings.Count(log.String(), "connection refused"))
	})
}
