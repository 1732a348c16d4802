package api

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/understudy"
)

// callEtcd calls a method of etcd's JSON API, and returns the response without spaces. KEY in body stands for key.
func callEtcd(c *framework.Cluster, method, key, body string) string {
	c.T.Helper()
	body = strings.ReplaceAll(body, "KEY", base64.StdEncoding.EncodeToString([]byte(key)))
	resp := c.HTTP.Send(http.MethodPost, framework.MonitorAddress+"/v3/"+method, body)
	require.Equal(c.T, http.StatusOK, resp.Status, "%v %s", resp.Err, resp.Body)
	return strings.ReplaceAll(string(resp.Body), " ", "")
}

// keyProbes returns, for each kind of linearizable request, a function that reports whether it finds a key.
func keyProbes(c *framework.Cluster, lib *understudy.Client) map[string]func(key string) bool {
	ctx := c.T.Context()
	primary, standby := c.Roles()

	found := func(err error) bool {
		if err != nil {
			require.ErrorIs(c.T, err, understudy.ErrNotFound)
		}
		return err == nil
	}
	lists := func(url, key string) bool {
		resp := c.HTTP.Send(http.MethodGet, url, "")
		require.Empty(c.T, resp.Code())
		return strings.Contains(string(resp.Body), `"`+key+`"`)
	}

	return map[string]func(key string) bool{
		"get at the monitor":  func(key string) bool { return keyExists(c, framework.MonitorAddress, key) },
		"get at the primary":  func(key string) bool { return keyExists(c, framework.NodeAt(primary), key) },
		"get at the standby":  func(key string) bool { return keyExists(c, framework.NodeAt(standby), key) },
		"list":                func(key string) bool { return lists(framework.MonitorAddress+"/v1/kv?prefix=k", key) },
		"list by folder":      func(key string) bool { return lists(framework.MonitorAddress+"/v1/kv?delimiter=/", key) },
		"list at the standby": func(key string) bool { return lists(framework.NodeAt(standby)+"/v1/kv?prefix=k", key) },
		"state":               func(key string) bool { return lists(framework.MonitorAddress+"/v1/state", key) },
		"etcd count": func(key string) bool {
			return strings.Contains(callEtcd(c, "kv/range", key, `{"key":"KEY","range_end":"AA==","count_only":true}`), "count")
		},
		"etcd comparison": func(key string) bool {
			body := `{"compare":[{"key":"KEY","target":"VERSION","result":"GREATER","version":0}]}`
			return strings.Contains(callEtcd(c, "kv/txn", key, body), `"succeeded":true`)
		},
		"etcd nested range": func(key string) bool {
			body := `{"success":[{"request_txn":{"success":[{"request_range":{"key":"KEY"}}]}}]}`
			return strings.Contains(callEtcd(c, "kv/txn", key, body), "kvs")
		},
		"etcd previous value": func(key string) bool {
			return strings.Contains(callEtcd(c, "kv/put", key, `{"key":"KEY","prev_kv":true}`), "prev_kv")
		},
		"TTL": func(key string) bool {
			_, _, err := lib.TTL(ctx, key)
			return found(err)
		},
		"touch": func(key string) bool {
			_, err := lib.Touch(ctx, key, time.Hour)
			return found(err)
		},
		"put that keeps the TTL": func(key string) bool {
			_, err := lib.Put(ctx, key, nil, understudy.KeepTTL())
			return found(err)
		},
		"conditional put": func(key string) bool {
			res, err := lib.Txn(ctx, understudy.If(understudy.Absent(key)).Then(understudy.Put(key, nil)))
			require.NoError(c.T, err)
			return !res.Succeeded
		},
		"increment": func(key string) bool {
			sum, err := lib.Increment(ctx, key, 1)
			require.NoError(c.T, err)
			return sum == 2
		},
		"delete": func(key string) bool { return found(lib.Delete(ctx, key)) },
		"delete by prefix": func(key string) bool {
			count, err := lib.DeletePrefix(ctx, key)
			require.NoError(c.T, err)
			return count == 1
		},
	}
}

// Each kind of request finds a key just before its deadline, and not just after it, when the sweep has yet to run. Every
// request gets its own key, because an earlier one would have deleted it.
func TestDeadline_AppliesToEveryRequest(t *testing.T) {
	t.Parallel()
	for name, o := range map[string]framework.Options{
		"reads at the primary": framework.TwoNodes(),
		"spread reads":         framework.WithSpreadReads(framework.TwoNodes()),
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
				lib := c.Clients.Library()
				defer lib.Close()

				const key, ttl = "key", 20 * time.Millisecond
				for kind, probe := range keyProbes(c, lib) {
					// Spread reads choose a replica at random, so one attempt might miss the standby.
					for _, age := range []time.Duration{ttl - framework.OnTime, ttl + framework.OnTime, ttl + framework.OnTime, ttl + framework.OnTime} {
						_, err := lib.Txn(t.Context(), preciseTxn(key, ttl))
						require.NoError(t, err)

						time.Sleep(age)
						require.Equal(t, age < ttl, probe(key), "%s after %s", kind, age)
					}
				}
			})
		})
	}
}

// preciseTxn returns a transaction that gives key the value "1" and a TTL in milliseconds.
func preciseTxn(key string, ttl time.Duration) kv.Txn {
	return kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: key, Value: "1", TTL: ttl, Precise: true}}}
}

// Leases get a margin after a conditional put, because it may have acquired a lock. Deadlines do not.
func TestDeadline_HasNoLockMargin(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(_ *testing.T, c *framework.Cluster) {
		requireExpiry(c, putExpiring(c, "lock", time.Second, "If-None-Match", "*"), framework.OnTime)
	})
}

func TestDeadline_IsHiddenFromEtcdClients(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		k := putExpiring(c, "session", 2*time.Second)
		require.NotContains(t, callEtcd(c, "kv/range", k.Name, `{"key":"KEY"}`), "lease")
		require.NotContains(t, callEtcd(c, "lease/leases", "", `{}`), "ID")

		const hasNoLease = `{"compare":[{"key":"KEY","target":"LEASE","result":"EQUAL","lease":0}]}`
		require.Contains(t, callEtcd(c, "kv/txn", k.Name, hasNoLease), `"succeeded":true`)

		// ignore_lease keeps the deadline, whereas an ordinary put removes it.
		putExpiring(c, "permanent", time.Second)
		callEtcd(c, "kv/put", "permanent", `{"key":"KEY"}`)
		time.Sleep(time.Second)
		previous := callEtcd(c, "kv/put", k.Name, `{"key":"KEY","value":"Mg==","ignore_lease":true,"prev_kv":true}`)
		require.NotContains(t, previous, "lease")

		requireExpiry(c, k, framework.OnTime)
		require.True(t, keyExists(c, framework.MonitorAddress, "permanent"))
	})
}

// No request covers the key, so only the new primary's sweep can delete it.
func TestDeadline_NotifiesWatchesAfterFailover(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		lib := c.Clients.Library()
		defer lib.Close()
		written, err := lib.Put(t.Context(), "session", nil, understudy.TTL(2*time.Second))
		require.NoError(t, err)
		deadline := time.Now().Add(2 * time.Second)

		crashPrimary(c)
		for event, err := range lib.Watch(t.Context(), "", understudy.Since(written)) {
			require.NoError(t, err)
			require.Equal(t, []understudy.Change{{Key: "session", Revision: event.Revision, Deleted: true}}, event.Changes)
			require.Greater(t, event.Revision, written)
			break
		}
		require.WithinRange(t, time.Now(), deadline, deadline.Add(framework.MaxUsualLateness))
	})
}

// A conditional put may have acquired a lock, so its retry must not report success once the key has expired.
func TestDeadline_ChecksRetriedConditionalPut(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		header := []string{"If-None-Match", "*", "Idempotency-Key", "first"}
		k := putExpiring(c, "lock", 2*time.Second, header...)
		retry := func() problem.Code { return keyRequest(c, http.MethodPut, "lock?ttl=2", header...).Code() }

		// A retry succeeds while the key exists, but does not renew it.
		time.Sleep(time.Second)
		require.Empty(t, retry())
		requireExpiry(c, k, framework.OnTime)
		require.Equal(t, problem.LeaseNotFound, retry())

		// The key exists again, but belongs to another holder.
		putExpiring(c, "lock", time.Hour, "If-None-Match", "*")
		require.Equal(t, problem.LeaseNotFound, retry())
	})
}

// The response to a put is delayed for longer than the TTL.
func TestDeadline_ChecksLateResponse(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	absent := []kv.Cond{kv.Absent("lock")}
	for name, tc := range map[string]struct {
		conditions  []kv.Cond
		precise     bool
		duringDelay func(c *framework.Cluster) // starts before the deadline
		want        problem.Code
	}{
		"expired":       {conditions: absent, want: problem.LeaseNotFound},
		"unconditional": {},
		"precise":       {conditions: absent, precise: true},
		"touched":       {conditions: absent, duringDelay: func(c *framework.Cluster) { touchKey(c, "lock", time.Hour) }},
		"acquired by another client": {conditions: absent, want: problem.LeaseNotFound, duringDelay: func(c *framework.Cluster) {
			time.Sleep(600 * time.Millisecond)
			putExpiring(c, "lock", time.Hour, "If-None-Match", "*")
		}},
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				lib := c.Clients.Library()
				defer lib.Close()
				_, err := lib.Put(t.Context(), "connected", nil)
				require.NoError(t, err)

				c.Net.SetLink(c.MapStatus().Primary, framework.LibraryHost, memnet.Link{Delay: 1200 * time.Millisecond})
				put := kv.Op{Kind: kv.OpPut, Key: "lock", TTL: time.Second, Precise: tc.precise}
				done := make(chan error, 1)
				go func() {
					_, err := lib.Txn(t.Context(), kv.Txn{If: tc.conditions, Then: []kv.Op{put}})
					done <- err
				}()

				time.Sleep(500 * time.Millisecond)
				if tc.duringDelay != nil {
					tc.duringDelay(c)
				}
				if err := <-done; tc.want == "" {
					require.NoError(t, err)
				} else {
					require.Equal(t, tc.want, problem.CodeOf(err), "%v", err)
				}
			})
		})
	}
}

// The primary fails after it has replicated a large transaction, but before its response arrives. With a lease for each
// key, the client had to renew them all, and timed out.
func TestDeadline_LargeTransactionSurvivesFailover(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	const keys, oneWay = 4000, 10 * time.Millisecond
	for name, conditions := range map[string][]kv.Cond{"unconditional": nil, "conditional": {kv.Absent("session/0")}} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				for _, host := range []string{primary, standby, framework.MonitorName} {
					c.Network.SetLink(framework.LibraryHost, host, memnet.Link{Delay: oneWay, Buffer: 4e6})
				}
				lib := c.Clients.Library()
				defer lib.Close()
				_, err := lib.Put(t.Context(), "connected", nil)
				require.NoError(t, err)

				txn := kv.Txn{If: conditions}
				for i := range keys {
					txn.Then = append(txn.Then, understudy.PutFor(fmt.Sprint("session/", i), nil, 5*time.Second))
				}
				c.Net.Cut(primary, framework.LibraryHost)
				failure := time.AfterFunc(oneWay*3/2, func() { c.Net.PowerOff(primary) })
				defer failure.Stop()

				deadline := time.Now().Add(oneWay + 5*time.Second)
				res, err := lib.Txn(t.Context(), txn)
				require.NoError(t, err)
				require.True(t, res.Succeeded)
				require.True(t, res.Duplicate, "the first attempt was not applied")
				c.Nodes.PowerOff(primary)

				requireExpiry(c, framework.ExpiringKey{Name: fmt.Sprint("session/", keys-1), Earliest: deadline, Latest: deadline}, framework.OnTime)
				state, err := lib.State(t.Context())
				require.NoError(t, err)
				require.Len(t, state, 1)
			})
		})
	}
}
