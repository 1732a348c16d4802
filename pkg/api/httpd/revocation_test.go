package httpd

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
)

// After ann is removed, a connection is closed only if its latest login is hers.
func TestRevocation_ClosesOnlyConnectionsOfLatestLogin(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 100, encrypted: true}, func(f *fixture) {
		const get = "GET /v1/state"
		ann, ben, forwarded := f.logins["ann"], f.logins["ben"], access.HeaderUser+": ann"
		idle, switched, late, anonymous := f.connect("a"), f.connect("b"), f.connect("c"), f.connect("d")
		member := f.dialWith(f.keys("member").Dial)
		for _, c := range []*client{idle, switched, late} {
			require.Equal(f.t, http.StatusOK, c.roundTrip(get, ann))
		}
		require.Equal(f.t, http.StatusOK, switched.roundTrip(get, ben))
		require.Equal(f.t, http.StatusOK, anonymous.roundTrip("GET /livez"))
		require.Equal(f.t, http.StatusOK, member.roundTrip(get, memberHeader, forwarded))

		f.conns.users.Set(protocol.Users{Version: 2, List: f.conns.users.List().List[1:]})
		require.Equal(f.t, http.StatusUnauthorized, idle.roundTrip(get, ann), "the error still arrives")
		require.Equal(f.t, http.StatusOK, late.roundTrip(get, ben))
		time.Sleep(2 * time.Second)

		require.Zero(f.t, idle.roundTrip(get, ben))
		require.Equal(f.t, http.StatusOK, switched.roundTrip(get, ben))
		require.Equal(f.t, http.StatusOK, late.roundTrip(get, ben))
		require.Equal(f.t, http.StatusOK, anonymous.roundTrip("GET /livez"))
		require.Equal(f.t, http.StatusForbidden, member.roundTrip(get, memberHeader, forwarded))
	})
}
