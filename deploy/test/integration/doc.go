// Package integration tests whole clusters in virtual time, so a ten-minute network partition needs no real waiting.
//
// Package framework runs the clusters. The tests are divided by subject:
//   - failover: crashes, partitions and disk faults of nodes, monitors and the witness
//   - chaos: the same faults, at random
//   - api: the HTTP API, the Go library, retries, maps, leases, locks and expiring keys
//   - redis: the local proxy and its Redis clients
//   - operations: setup, upgrades, backups, disaster recovery and security
//   - observability: the status and its predictions, alerts, logs, metrics and the web UI
//
// Each package takes seconds to link, so add a test to one of these.
//
// Virtual time cannot simulate a process suspended between two instructions, or a real disk. Those are covered by
// deploy/test/e2e.
package integration
