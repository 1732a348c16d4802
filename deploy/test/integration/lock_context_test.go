package integration

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// acquireLockFrom acquires the lock "job" with a new client on host. The caller must close the client.
func acquireLockFrom(c *cluster, host string) (*understudy.Client, *understudy.Lock) {
	lib, err := understudy.Open(understudy.Options{
		Monitors: c.monitorAddresses(), Dial: c.net.Host(host).Dial, SecretFile: c.encryption(host).SecretFile,
	})
	require.NoError(c.t, err)
	lock, err := lib.Lock(c.t.Context(), "job", understudy.LockTTL(5*time.Second))
	if err != nil {
		lib.Close()
	}
	require.NoError(c.t, err)
	return lib, lock
}

// The holder on host "a" renews every 0.5 s. Each fault starts 0.25 s after a renewal.
func TestLockContext_DoneBeforeNextHolderStarts(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	responses := func(c *cluster, l memnet.Link) {
		for _, from := range c.hosts() {
			c.net.SetLink(from, "a", l)
		}
	}
	for name, tc := range map[string]struct {
		fault    func(c *cluster, primary, standby string)
		lastSent time.Duration // send time of the last successful renewal, relative to the one before the fault
		short    bool          // also run in the short suite
	}{
		"late response, then partition": {func(c *cluster, _, _ string) {
			responses(c, memnet.Link{Delay: 400 * ms})
			time.Sleep(700 * ms)
			c.partitionFromCluster("a")
		}, 500 * ms, true},
		"partitioned with the old primary": {func(c *cluster, primary, standby string) {
			for _, other := range []string{standby, monitorName} {
				c.net.CutBoth("a", other)
				c.net.CutBoth(primary, other)
			}
			c.net.CutBoth(primary, "b")
		}, 0, false},
		"all responses are late": {fault: func(c *cluster, _, _ string) { responses(c, memnet.Link{Delay: 20 * time.Second}) }},
		"frozen":                 {fault: func(c *cluster, _, _ string) { c.net.Freeze("a") }},
		"partition and primary power loss": {fault: func(c *cluster, primary, _ string) {
			c.partitionFromCluster("a")
			c.powerOff(primary)
		}},
		"partition and switchover": {fault: func(c *cluster, _, _ string) {
			c.partitionFromCluster("a")
			c.switchover()
		}},
		"partition from standby and frozen primary": {fault: func(c *cluster, primary, standby string) {
			c.net.CutBoth("a", standby)
			c.net.CutBoth("a", monitorName)
			c.freeze(primary)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			if !tc.short {
				testsize.FullOnly(t)
			}
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				primary, standby := c.roles()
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
				c.net.Unfreeze("a")
			})
		})
	}
}

// The backup contains the holder's key, so the restored map does too. The holder must still lose the lock.
func TestLock_LostAfterRestore(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		archivist := c.backupClient()
		a, first := acquireLockFrom(c, "a")
		defer a.Close()
		file, _ := archivist.save("default")
		archivist.restore(file, replaceDefault)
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
