package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// The newest list counts, wherever it is: a removed user must not come back with an old copy of
// the registry.
func TestTheNewestListOfUsersIsTaken(t *testing.T) {
	d := mapsOf(t, 0, "a", "b")
	require.NoError(t, d.applies(registry.Command{ChangeUser: &registry.ChangeUser{Do: registry.UserSet, Name: "ann", Can: protocol.MayRead, Password: []byte("p")}}))
	d.nodes["a"].Users = &protocol.Users{Version: 1}
	d.live(3 * time.Second)
	require.Len(t, d.reg.Users.List, 1, "it is not newer")

	d.nodes["a"].Users = &protocol.Users{Version: 7, List: []protocol.User{{Name: "bob", Can: protocol.MayRead}}}
	d.nodes["b"].Users = &protocol.Users{Version: 8}
	before := d.reg.NextID
	d.live(3 * time.Second)
	require.Equal(t, protocol.Users{Version: 8}, d.reg.Users)
	require.Equal(t, before+1, d.reg.NextID, "it is taken once")

	for _, version := range []protocol.Version{3, 8, 1 << 63} { // after the last one, no list could be newer
		next, err := d.reg.Apply(registry.Command{TakeUsers: &protocol.Users{Version: version, List: []protocol.User{{Name: "ann"}}}})
		require.NoError(t, err)
		require.Equal(t, protocol.Users{Version: 8}, next.Users)
	}
}
