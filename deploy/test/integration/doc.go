// Package integration tests whole clusters in virtual time. A network cut of ten minutes is tested here, without waiting
// ten minutes.
//
// The real code of monitors and nodes runs in one testing/synctest bubble. The network and the nodes' disks are in
// memory. The clock advances only when all goroutines are blocked, so a promise about time can be checked to the
// millisecond, however busy the machine is. The bubble also proves that a daemon leaves no goroutine behind.
//
// Start with these files:
//   - network_cut_test.go has network cuts, long and short. A test calls c.net.CutBoth, time.Sleep and
//     c.net.HealAll.
//   - cluster_test.go has withCluster, which starts the cluster of a test.
//   - failover_test.go has the simplest failovers.
//   - chaos_test.go injects random faults.
//
// A bubble cannot show a wall clock that jumps, a process that is stopped between two instructions, or a real disk.
// Those are left to deploy/test/e2e.
package integration
