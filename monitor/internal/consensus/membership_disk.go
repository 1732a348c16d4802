package consensus

import (
	"context"
	"sync"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// This file tracks the disk faults that peers report.

// maxDiskFault limits a peer's [wire.DiskFault], in bytes. It allows for a name and a remedy in addition to the error.
const maxDiskFault = 2 * protocol.MaxFaultLength

// Announce sends this monitor's status to all peers without waiting for the next round. It returns once every peer has
// responded or timed out, and ignores errors.
func (m *Membership) Announce(ctx context.Context) {
	var wg sync.WaitGroup
	for _, peer := range m.remotePeers() {
		wg.Go(func() { m.queryAllAddresses(ctx, peer) })
	}
	wg.Wait()
}

// recordDiskFault retains a peer's disk report until the next report arrives. The last round's responses are
// insufficient, because a monitor with a failed disk cannot restart and the status must still show the cause. Only
// current members are retained, which bounds the map.
func (m *Membership) recordDiskFault(report wire.MonitorReport) {
	peers := m.remotePeers()
	m.mu.Lock()
	defer m.mu.Unlock()
	faults := map[string]string{}
	for _, peer := range peers {
		faults[peer.name] = m.diskFaults[peer.name]
		if peer.name == report.Name {
			faults[peer.name] = problem.Truncate(report.DiskFault, maxDiskFault)
		}
	}
	m.diskFaults = faults
}

// peerDiskFault returns the named monitor's last reported disk fault, or "".
func (m *Membership) peerDiskFault(name string) string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.diskFaults[name]
}
