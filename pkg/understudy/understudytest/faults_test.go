package understudytest_test

import (
	"net/http"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

func TestHang_AllowsOnlyStandbyReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.NewCluster(t)
		c, o := cluster.Client(), cluster.Options()
		_, err := c.Put(t.Context(), "a", nil)
		require.NoError(t, err)
		cluster.Hang()
		client := http.Client{Transport: &http.Transport{DialContext: o.Dial, DisableKeepAlives: true}}
		for _, tc := range []struct {
			path, consistency string
			status            int
		}{
			{"/v1/kv/a", "stale", 200},
			{"/v1/kv/a", "linearizable", 503},
			{"/v1/kv/a", "stale", 200},
			{"/v1/kv/a", "session", 200},
			{"/v1/state?from=standby", "stale", 200},
			{"/v1/state?from=primary", "stale", 503},
			{"/livez", "", 200},
			{"/readyz", "", 200},
			{"/health", "", 503},
		} {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+o.Monitors[0]+tc.path, nil)
			require.NoError(t, err)
			req.Header.Set("Understudy-Consistency", tc.consistency)
			if tc.consistency == "session" {
				req.Header.Set("Understudy-Revision", "2")
			}
			res, err := client.Do(req)
			require.NoError(t, err)
			require.NoError(t, res.Body.Close())
			require.Equal(t, tc.status, res.StatusCode, tc)
		}
		_, err = c.Get(t.Context(), "a", understudy.Stale())
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
	})
}
