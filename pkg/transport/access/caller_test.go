package access

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestClientOf(t *testing.T) {
	from := func(p Peer) context.Context { return WithAddress(WithPeer(t.Context(), p), "192.0.2.1:99") }
	named := func(p Peer, name string) context.Context {
		ctx, err := WithForwardedUser(from(p), name)
		require.NoError(t, err)
		return ctx
	}
	monitor := Peer{Encrypted: true, Role: RoleMonitor, Name: "m1"}
	require.Equal(t, "192.0.2.1", ClientOf(from(Peer{})))
	require.Equal(t, "192.0.2.1", ClientOf(from(Peer{Encrypted: true, Role: RoleClient, Name: "root"})))
	require.Equal(t, "user ann", ClientOf(named(monitor, "ann")))
	require.Empty(t, ClientOf(named(monitor, "root")))
	require.Empty(t, ClientOf(from(monitor)))
	require.Empty(t, ClientOf(t.Context()))
	require.Empty(t, ClientOf(WithAddress(from(Peer{}), "")))
}
