package api

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// acquireLockFrom acquires the lock "job" with a new client on host. The caller must close the client.
func acquireLockFrom(c *framework.Cluster, host string) (*understudy.Client, *understudy.Lock) {
	lib, err := understudy.Open(understudy.Options{
		Monitors: c.Monitors.Addresses(), Dial: c.Net.Host(host).Dial, SecretFile: c.Encryption(host).SecretFile,
	})
	require.NoError(c.T, err)
	lock, err := lib.Lock(c.T.Context(), "job", understudy.LockTTL(5*time.Second))
	if err != nil {
		lib.Close()
	}
	require.NoError(c.T, err)
	return lib, lock
}

// The holder on host "a" renews every 0.5 s. Each fault starts 0.25 s after a renewal.
func TestLockContext_DoneBeforeNextHolderStarts(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	responses := func(c *framework.Cluster, l memnet.Link) {
		for _, from := range c.Network.Hosts() {
			c.Net.SetLink(from, "a", l)
		}
	}
	for name, tc := range map[string]struct {
		fault    func(c *framework.Cluster, primary, standby string)
		lastSent time.Duration // send time of the last successful renewal, relative to the one before the fault
		short    bool          // also run in the short suite
	}{
		"late response, then partition": {func(c *framework.Cluster, _, _ string) {
			responses(c, memnet.Link{Delay: 400 * ms})
			time.Sleep(700 * ms)
			c.Network.PartitionFromCluster("a")
		}, 500 * ms, true},
		"partitioned with the old primary": {func(c *framework.Cluster, primary, standby string) {
			for _, other := range []string{standby, framework.MonitorName} {
				c.Net.CutBoth("a", other)
				c.Net.CutBoth(primary, other)
			}
			c.Net.CutBoth(primary, "b")
		}, 0, false},
		"all responses are late": {fault: func(c *framework.Cluster, _, _ string) { responses(c, memnet.Link{Delay: 20 * time.Second}) }},
		"frozen":                 {fault: func(c *framework.Cluster, _, _ string) { c.Net.Freeze("a") }},
		"partition and primary power loss": {fault: func(c *framework.Cluster, primary, _ string) {
			c.Network.PartitionFromCluster("a")
			c.Nodes.PowerOff(primary)
		}},
		"partition and switchover": {fault: func(c *framework.Cluster, _, _ string) {
			c.Network.PartitionFromCluster("a")
			c.Admin.Switchover()
		}},
		"partition from standby and frozen primary": {fault: func(c *framework.Cluster, primary, standby string) {
			c.Net.CutBoth("a", standby)
			c.Net.CutBoth("a", framework.MonitorName)
			c.Freeze(primary)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			if !tc.short {
				testsize.FullOnly(t)
			}
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				a, first := acquireLockFrom(c, "a")
				defer a.Close()
				ended := make(chan time.Time, 1)
				context.AfterFunc(first.Context(), func() { ended <- time.Now() })
				expiry, _ := first.Expiry()
				renewed := expiry.Add(-5 * time.Second)
				time.Sleep(time.Until(renewed.Add(250 * ms)))
				tc.fault(c, primary, standby)

				b, second := acquireLockFrom(c, "b")
				defer b.Close()
				require.Len(t, ended, 1)
				require.Equal(t, tc.lastSent+2500*ms, (<-ended).Sub(renewed))
				require.ErrorIs(t, context.Cause(first.Context()), understudy.ErrLockLost)
				expiry, _ = first.Expiry()
				require.Less(t, expiry, time.Now())
				require.Greater(t, second.Revision(), first.Revision())
				for lock, wantHeld := range map[*understudy.Lock]bool{first: false, second: true} {
					res, err := b.Txn(t.Context(), understudy.If(lock.Held()).Then(understudy.Delete("result")))
					require.NoError(t, err)
					require.Equal(t, wantHeld, res.Succeeded)
				}
				require.NoError(t, second.Unlock())
				c.Net.Unfreeze("a")
			})
		})
	}
}

// The backup contains the holder's key, so the restored map does too. The holder must still lose the lock.
func TestLock_LostAfterRestore(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		archivist := c.Clients.Backup()
		a, first := acquireLockFrom(c, "a")
		defer a.Close()
		file, _ := archivist.MustSave("default")
		archivist.MustRestore(file, framework.ReplaceDefault)
		restored := time.Now()
		res, err := a.Txn(t.Context(), understudy.If(first.Held()).Then(understudy.Delete("result")))
		require.NoError(t, err)
		require.False(t, res.Succeeded)
		<-first.Context().Done()
		require.LessOrEqual(t, time.Since(restored), 500*time.Millisecond)

		b, second := acquireLockFrom(c, "b")
		defer b.Close()
		require.Greater(t, second.Revision(), first.Revision())
	})
}
