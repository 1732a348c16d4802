package chaos

import (
	"context"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// holdLockDuringBurst checks that a lock is renewed while a burst of writes keeps the standbys more than a second behind.
// The cluster must be healthy, because any other fault may cost a lock legitimately.
func (c *chaos) holdLockDuringBurst() {
	if !testsize.Full(c.T) {
		return
	}

	const (
		valueSize = 100_000
		writers   = 35 // Each has one value in flight, which makes a backlog of 1.4 s.
		// A holder gives up its lock after half the TTL without a renewal.
		lockTTL = 8 * time.Second
		length  = lockTTL/2 + time.Second
	)

	lib := c.Clients.LibraryAt(c.Monitors.Addresses()...)
	defer lib.Close()
	lock, err := lib.Lock(c.T.Context(), framework.StrictPrefix+"lock", understudy.LockTTL(lockTTL))
	require.NoError(c.T, err)

	m := c.WaitReplicas()
	for _, name := range m.InSync {
		if name != m.Primary {
			c.Network.SetLink(c.HTTP.Host(m.Primary), c.HTTP.Host(name), memnet.Link{Rate: framework.SlowLinkRate, Buffer: 8e6})
		}
	}
	c.Logs.LogAction("a burst begins while a lock is held")
	c.Clients.WriteBurst(framework.NodeAt(m.Primary), writers, valueSize, length)
	c.Network.SetLANLatency()

	require.NoError(c.T, context.Cause(lock.Context()))
	require.NoError(c.T, lock.Unlock())
	c.Verify()
}
