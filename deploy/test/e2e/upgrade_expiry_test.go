package e2e

import (
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
)

// longTTL outlasts any test.
const longTTL = 24 * time.Hour

// putExpiringKeys writes one key that expires during the next steps of the upgrade, and one that outlives them.
func (u *upgrade) putExpiringKeys() {
	u.t.Helper()
	for _, ttl := range []time.Duration{3 * time.Second, longTTL} {
		key := fmt.Sprint("expiring/", len(u.finishedLoads), "/", ttl)
		u.expiringKeys[key] = time.Now().Add(ttl)
		status, body := u.call(requestTimeout, http.MethodPut, fmt.Sprint(u.MonitorURL(), "/v1/kv/", key, "?ttl=", ttl), "v")
		require.Equal(u.t, http.StatusNoContent, status, body)
	}
}

// checkExpiringKeys checks that no key has expired early, and forgets those that have expired.
func (u *upgrade) checkExpiringKeys() {
	u.t.Helper()
	status, listing := u.call(requestTimeout, http.MethodGet, u.MonitorURL()+"/v1/kv?prefix=expiring/", "")
	require.Equal(u.t, http.StatusOK, status, listing)

	now := time.Now()
	for key, earliest := range u.expiringKeys {
		if !strings.Contains(listing, `"`+key+`"`) {
			require.False(u.t, now.Before(earliest), "%s expired %s early", key, earliest.Sub(now))
			delete(u.expiringKeys, key)
		}
	}
}

// openLibrary returns a client of the Go library, which the caller must close.
func (f *fixture) openLibrary() *understudy.Client {
	f.t.Helper()
	monitor := strings.TrimPrefix(f.MonitorURL(), "http://")
	lib, err := understudy.Open(understudy.Options{Monitors: []string{monitor}, SecretFile: f.SecretFile(), RequestTimeout: requestTimeout})
	require.NoError(f.t, err)
	return lib
}

// checkExpiryAfterUpgrade checks TTLs and locks once the upgrade is finalized.
func (u *upgrade) checkExpiryAfterUpgrade() {
	u.t.Helper()
	monitor := strings.TrimPrefix(u.MonitorURL(), "http://")
	lib := u.openLibrary()
	defer lib.Close()

	u.mustRun(u.previous.Client, "put", "leased", "2", "--ttl", "1h")
	res, err := lib.Txn(u.t.Context(), kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: "leased"}}})
	require.NoError(u.t, err)
	require.Equal(u.t, kv.DeadlineLease, res.Op(0).Entries[0].Lease)

	// The previous CLI keeps a lock after its command has exited with a key that has a deadline.
	lock := func(client string, args ...string) runResult {
		args = append([]string{"--monitor", monitor, "--timeout", requestTimeout.String(), "lock", "daily", "--ttl", "1m"}, args...)
		return u.run(client, append(args, "--", "echo", "ran")...)
	}
	first := lock(u.previous.Client, "--hold", "1h", "--skip")
	require.Equal(u.t, "ran\n", first.stdout, first.stderr)

	u.failOver()
	for _, client := range []string{u.previous.Client, binaries.Client} {
		require.Equal(u.t, runResult{}, lock(client, "--hold", "1h", "--skip"), client)
		require.Equal(u.t, problem.ExitRejected, lock(client, "--wait", "0").code, client)
	}

	// The keys that remain have kept their TTL through every step.
	u.await("the keys with a short TTL have expired", func() bool {
		u.checkExpiringKeys()
		return len(u.expiringKeys) == len(u.finishedLoads)
	})
	for key := range u.expiringKeys {
		remaining, _, err := lib.TTL(u.t.Context(), key)
		require.NoError(u.t, err)
		require.InDelta(u.t, longTTL, remaining, float64(time.Hour), key)
	}
}
