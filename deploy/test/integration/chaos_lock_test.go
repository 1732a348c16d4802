package integration

import (
	"context"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// holdLockDuringBurst checks that a lock is renewed while a burst of writes keeps the standbys more than a second behind.
// The cluster must be healthy, because any other fault may cost a lock legitimately.
func (c *chaos) holdLockDuringBurst() {
	if !testsize.Full() {
		return
	}

	const (
		valueSize = 100_000
		writers   = 35 // Each has one value in flight, which makes a backlog of 1.4 s.
		// A holder gives up its lock after half the TTL without a renewal.
		lockTTL = 8 * time.Second
		length  = lockTTL/2 + time.Second
	)

	lib := libraryAt(c.cluster, c.monitorAddresses()...)
	defer lib.Close()
	lock, err := lib.Lock(c.t.Context(), strictPrefix+"lock", understudy.LockTTL(lockTTL))
	require.NoError(c.t, err)

	m := c.waitReplicas()
	for _, name := range m.InSync {
		if name != m.Primary {
			c.setLink(c.http.host(m.Primary), c.http.host(name), memnet.Link{Rate: slowLinkRate, Buffer: 8e6})
		}
	}
	c.logs.logAction("a burst begins while a lock is held")
	writeBurst(c.cluster, address(m.Primary), writers, valueSize, length)
	c.setLANLatency()

	require.NoError(c.t, context.Cause(lock.Context()))
	require.NoError(c.t, lock.Unlock())
	c.verify()
}
