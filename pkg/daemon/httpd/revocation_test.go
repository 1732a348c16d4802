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
	playPort(t, portOptions{connections: 100, encrypted: true}, func(p *port) {
		const get = "GET /v1/state"
		ann, ben, forwarded := p.logins["ann"], p.logins["ben"], access.HeaderUser+": ann"
		idle, switched, late, anonymous := p.connects("a"), p.connects("b"), p.connects("c"), p.connects("d")
		member := p.dials(p.keys("member").Dial)
		for _, c := range []*client{idle, switched, late} {
			require.Equal(p.t, http.StatusOK, c.asks(get, ann))
		}
		require.Equal(p.t, http.StatusOK, switched.asks(get, ben))
		require.Equal(p.t, http.StatusOK, anonymous.asks("GET /livez"))
		require.Equal(p.t, http.StatusOK, member.asks(get, asMember, forwarded))

		p.conns.users.Set(protocol.Users{Version: 2, List: p.conns.users.List().List[1:]})
		require.Equal(p.t, http.StatusUnauthorized, idle.asks(get, ann), "the error still arrives")
		require.Equal(p.t, http.StatusOK, late.asks(get, ben))
		time.Sleep(2 * time.Second)

		require.Zero(p.t, idle.asks(get, ben))
		require.Equal(p.t, http.StatusOK, switched.asks(get, ben))
		require.Equal(p.t, http.StatusOK, late.asks(get, ben))
		require.Equal(p.t, http.StatusOK, anonymous.asks("GET /livez"))
		require.Equal(p.t, http.StatusForbidden, member.asks(get, asMember, forwarded))
	})
}
