// Package framework runs whole clusters for the integration tests.
//
// The real monitor and node code runs in one testing/synctest bubble, with an in-memory network and in-memory node
// disks. The clock advances only when all goroutines are blocked, so timing guarantees can be checked to the
// millisecond regardless of machine load. The bubble also verifies that the daemons leak no goroutines.
//
// A typical test injects a fault under load, and then checks that no acknowledged write is lost:
//
//	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
//		primary, standby := c.Roles()
//		load := c.Clients.StartLoad("writes", 4)
//
//		c.Network.PartitionFromCluster(primary)
//		c.WaitInSync(standby)
//		c.Network.Reconnect(primary)
//
//		load.Stop()
//		c.Verify()
//	})
//
// Start with [Cluster] in cluster.go. Its operations are grouped by what they act on, in files of the same names:
// [Nodes], [Monitors], [Machines], [Network], [Disks], [Clients] and [Admin]. Its own methods query the status
// (status.go), wait for conditions (wait.go), or apply to both kinds of process. The loads record their writes in the
// [Ledger].
//
// An operation that returns no error fails the test instead. A helper that only one package needs belongs with its
// tests.
//
// The package is for tests, and may import any package of the product.
package framework
