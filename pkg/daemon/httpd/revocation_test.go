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
	withFixture(t, fixtureOptions{connections: 100, encrypted: true}, func(p *fixture) {
		const get = "GET /v1/state"
		ann, ben, forwarded := p.logins["ann"], p.logins["ben"], access.HeaderUser+": ann"
		idle, switched, late, anonymous := p.connect("a"), p.connect("b"), p.connect("c"), p.connect("d")
		member := p.dialWith(p.keys("member").Dial)
		for _, c := range []*client{idle, switched, late} {
			require.Equal(p.t, http.StatusOK, c.roundTrip(get, ann))
		}
		require.Equal(p.t, http.StatusOK, switched.roundTrip(get, ben))
		require.Equal(p.t, http.StatusOK, anonymous.roundTrip("GET /livez"))
		require.Equal(p.t, http.StatusOK, member.roundTrip(get, memberHeader, forwarded))

		p.conns.users.Set(protocol.Users{Version: 2, List: p.conns.users.List().List[1:]})
		require.Equal(p.t, http.StatusUnauthorized, idle.roundTrip(get, ann), "the error still arrives")
		require.Equal(p.t, http.StatusOK, late.roundTrip(get, ben))
		time.Sleep(2 * time.Second)

		require.Zero(p.t, idle.roundTrip(get, ben))
		require.Equal(p.t, http.StatusOK, switched.roundTrip(get, ben))
		require.Equal(p.t, http.StatusOK, late.roundTrip(get, ben))
		require.Equal(p.t, http.StatusOK, anonymous.roundTrip("GET /livez"))
		require.Equal(p.t, http.StatusForbidden, member.roundTrip(get, memberHeader, forwarded))
	})
}
