// Package integration tests whole clusters in virtual time, so a ten-minute network partition needs no real waiting.
//
// The real monitor and node code runs in one testing/synctest bubble, with an in-memory network and in-memory node
// disks. The clock advances only when all goroutines are blocked, so timing guarantees can be checked to the
// millisecond regardless of machine load. The bubble also verifies that the daemons leak no goroutines.
//
// Start with harness_cluster_test.go, whose withCluster starts a test's cluster, and with the basic scenarios in
// failover_test.go and network_partition_test.go. A partition test calls c.net.CutBoth, time.Sleep and c.net.HealAll.
//
// The methods of cluster are its general operations, and all are in the harness files. A helper for one subject is a
// function beside the tests that use it.
//
// Files are grouped by prefix:
//   - harness: the cluster, client, loads and checkers that the tests share
//   - failover: node failures in clusters of two to nine nodes
//   - network, disk: partitions, blocked ports, and full, failed or corrupt disks
//   - chaos: random fault injection
//   - prediction: whether the status correctly predicts a failover
//   - node: standbys, spares, replacement nodes, moved data directories and role hooks
//   - async_standby: asynchronous standbys
//   - monitor: elections, Raft membership and monitor failures
//   - witness: two machines and a witness bucket
//   - maps: creating, deleting, placing and limiting maps
//   - request: forwarding, timeouts, idempotency and quotas
//   - api, library: the HTTP API and the Go client library
//   - proxy, redis: the local proxy and its Redis clients
//   - read_lease: Redis reads that stay on their own machine
//   - deadline: keys that expire
//   - lease, lock: leases and locks
//   - admin: validation of admin requests, and their races with failures
//   - security: TLS, users, permissions and the audit log
//   - observability: logs, metrics, alerts, status and the web UI
//   - backup, restore, recovery: backups, registry rebuilds and forced failovers
//   - setup, upgrade: init, join, leave and rolling upgrades
//
// A bubble cannot simulate a process suspended between two instructions, or a real disk. Those are covered by
// deploy/test/e2e.
package integration
