package redis

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

// Clients that bypass the proxy can neither destroy a collection nor take its root for a value.
func TestOtherProtocols_CannotMisuseCollections(t *testing.T) {
	t.Parallel()
	withOfferCluster(t, func(t *testing.T, c offerCluster) {
		redis := c.proxies[0].Redis()
		job := strings.Repeat("j", 100)
		require.Equal(t, "300", redis.Do(append([]string{"RPUSH", "jobs"}, slices.Repeat([]string{job}, 300)...)...))
		require.Equal(t, "1", redis.Do("SADD", "small", "a"))

		lib := c.Clients.Library()
		defer lib.Close()
		stored, err := lib.State(t.Context())
		require.NoError(t, err)

		t.Log("library")
		_, err = lib.Get(t.Context(), "jobs")
		require.Equal(t, problem.WrongType, problem.CodeOf(err))
		_, err = lib.Touch(t.Context(), "small", time.Hour)
		require.Equal(t, problem.WrongType, problem.CodeOf(err))
		_, err = lib.Txn(t.Context(), kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: "jobs"}}})
		require.Equal(t, problem.WrongType, problem.CodeOf(err))
		for key, value := range map[string]string{"jobs": stored["jobs"], "copy": stored["small"]} {
			_, err = lib.Put(t.Context(), key, []byte(value))
			require.Equal(t, problem.WrongType, problem.CodeOf(err), key)
		}
		_, err = lib.DeletePrefix(t.Context(), "u")
		require.Equal(t, problem.Forbidden, problem.CodeOf(err))

		_, expires, err := lib.TTL(t.Context(), "small")
		require.NoError(t, err)
		require.True(t, expires)
		_, err = lib.Put(t.Context(), "small", []byte(stored["small"]), understudy.TTL(time.Hour))
		require.NoError(t, err, "a root without pages is complete")

		t.Log("HTTP and etcd")
		primary, _ := c.Roles()
		for _, address := range []string{framework.MonitorAddress, framework.NodeAt(primary)} {
			for request, want := range map[[3]string]int{
				{http.MethodGet, "/v1/kv/jobs"}:                                              http.StatusConflict,
				{http.MethodPut, "/v1/kv/copy", stored["jobs"]}:                              http.StatusConflict,
				{http.MethodDelete, "/v1/kv?prefix=u&yes=u"}:                                 http.StatusForbidden,
				{http.MethodPut, "/v1/kv/understudy-redis/db0/page/1", "x"}:                  http.StatusForbidden,
				{http.MethodGet, "/v1/kv?prefix=j"}:                                          http.StatusOK,
				{http.MethodPost, "/v3/kv/range", `{"key":"am9icw=="}`}:                      http.StatusBadRequest,
				{http.MethodPost, "/v3/kv/range", `{"key":"am9icw==","keys_only":true}`}:     http.StatusOK,
				{http.MethodPost, "/v3/kv/deleterange", `{"key":"dQ==","range_end":"dg=="}`}: http.StatusForbidden,
			} {
				res := c.HTTP.Send(request[0], address+request[1], request[2])
				require.Equal(t, want, res.Status, "%s %s: %s", request[0], request[1], res.Body)
			}
		}

		require.Equal(t, job, redis.Do("LINDEX", "jobs", "150"))
	})
}
