package httpapi

import (
	"net/http"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/fakemap"
)

// The paths of a map are those of the default map, with its name in them.
func TestPathsWithTheNameOfAMap(t *testing.T) {
	s := newScene(t)
	all := map[protocol.MapID]kv.Service{0: s.service, 7: fakemap.New("app2")}
	s.api = New(Options{
		Service: kv.ByMap(func(id protocol.MapID) (kv.Service, error) { return all[id], nil }),
		Maps: func(name string) (protocol.MapID, error) {
			if name != "orders" {
				return 0, protocol.NoMap(name)
			}
			return 7, nil
		},
		Name: "m1", Log: zerolog.Nop(),
	})
	for target, value := range map[string]string{"/v1/kv/a%2Fb": "1", "/v1/maps/orders/kv/a%2Fb": "2"} {
		require.Equal(t, http.StatusNoContent, s.do("PUT", target, value).Code)
	}
	for target, want := range map[string]string{
		"/v1/kv/a/b": "1", "/v1/maps/default/kv/a/b": "1", "/v1/maps/orders/kv/a/b": "2",
		"/v1/state": `{"a/b":"1"}`, "/v1/maps/orders/state": `{"a/b":"2"}`, "/v1/maps/default/state": `{"a/b":"1"}`,
	} {
		require.True(t, Has(target))
		require.Equal(t, want, s.do("GET", target, "").Body.String(), target)
	}
	require.Contains(t, s.do("GET", "/v1/maps/orders/kv?prefix=a", "").Body.String(), `"value":"2"`)

	unknown := `there is no map "users": create it with client -create-map users`
	refused(t, s.do("GET", "/v1/maps/users/kv/a", ""), http.StatusNotFound, problem.NotFound, unknown)
	refused(t, s.do("PATCH", "/v1/maps/users/state", "{}"), http.StatusNotFound, problem.NotFound, unknown)
	refused(t, s.do("GET", "/v1/maps/orders/vk/a", ""), http.StatusNotFound, problem.NotFound, "there is nothing at /v1/maps/orders/vk/a")
	s.api.Maps = nil
	refused(t, s.do("GET", "/v1/maps/users/kv/a", ""), http.StatusNotFound, problem.NotFound, unknown)
	require.False(t, Has("/v1/maps/orders"), "it is the map's status")
}
