package server

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/transport/wire"
)

func TestProxyReport_ValidatesLimits(t *testing.T) {
	a := newAPI(new(fakeCoordinator))
	const five = `"get":1,"set":1,"del":1,"ttl":1,"incr":1`
	padded := func(size int) string { return "{}" + strings.Repeat(" ", size-2) }

	for body, isValid := range map[string]bool{
		`{"traffic":{"top_commands":{` + five + `}}}`:          true,
		`{"traffic":{"top_commands":{` + five + `,"ping":1}}}`: false,
		`{"traffic":{"commands_per_second":1000000000}}`:       true,
		`{"traffic":{"commands_per_second":1000000001}}`:       false,
		`{"traffic":{"commands_per_second":-1}}`:               false,
		`{"traffic":{"clients":-1}}`:                           false,
		`{"traffic":{"port":"call us"}}`:                       false,
		`{"field_of_a_later_version":1}`:                       true,
		padded(wire.MaxProxyReport):                            true,
		padded(wire.MaxProxyReport + 1):                        false,
	} {
		require.Equal(t, isValid, do(t, a, "POST", wire.PathProxyReport, body).Code == http.StatusOK, body)
	}
}

// unusableCoordinator panics on any call.
type unusableCoordinator struct{ apiCoordinator }

// The coordinator's lock is all that a heartbeat waits for.
func TestProxyReport_NeverCallsCoordinator(t *testing.T) {
	a := route(daemon.Options{}, apiOptions{Coordinator: unusableCoordinator{}, Membership: new(fakeMembership), Raft: echoHandler("raft")})
	require.Equal(t, http.StatusOK, do(t, a, "POST", wire.PathProxyReport, `{"map":7}`).Code)
}
