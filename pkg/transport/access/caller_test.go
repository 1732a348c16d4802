package access

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestClientKey_ReturnsAddressOrUser(t *testing.T) {
	from := func(p Peer) context.Context { return WithAddress(WithPeer(t.Context(), p), "192.0.2.1:99") }
	named := func(p Peer, name string) context.Context {
		ctx, err := WithForwardedUser(from(p), name)
		require.NoError(t, err)
		return ctx
	}
	monitor := Peer{Encrypted: true, Role: RoleMonitor, Name: "m1"}
	require.Equal(t, "192.0.2.1", ClientKey(from(Peer{})))
	require.Equal(t, "192.0.2.1", ClientKey(from(Peer{Encrypted: true, Role: RoleClient, Name: "root"})))
	require.Equal(t, "user ann", ClientKey(named(monitor, "ann")))
	require.Empty(t, ClientKey(named(monitor, "root")))
	require.Empty(t, ClientKey(from(monitor)))
	require.Empty(t, ClientKey(t.Context()))
	require.Empty(t, ClientKey(WithAddress(from(Peer{}), "")))
}

func TestCallerFromContext_GroupsIPv6ByPrefix(t *testing.T) {
	for address, name := range map[string]string{
		"192.0.2.1:9": "192.0.2.1", "[2001:db8:0:1:a::7]:9": "2001:db8:0:1::/64", "[2001:db8:0:2::7]:9": "2001:db8:0:2::/64",
		"[fe80::1%eth0]:9": "fe80::/64", "[::ffff:192.0.2.1]:9": "::ffff:192.0.2.1",
	} {
		require.Equal(t, name, CallerFromContext(WithAddress(WithPeer(t.Context(), Peer{Encrypted: true}), address)).Name)
	}
}
