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
	var sending sync.WaitGroup
	for _, o := range m.others() {
		sending.Go(func() { m.locate(ctx, o) })
	}
	sending.Wait()
}

// recordDiskFault retains a peer's disk report until the next report arrives. The last round's responses are
// insufficient, because a monitor with a failed disk cannot restart and the status must still show the cause. Only
// current members are retained, which bounds the map.
func (m *Membership) recordDiskFault(who wire.MonitorSelf) {
	others := m.others()
	m.mu.Lock()
	defer m.mu.Unlock()
	faults := map[string]string{}
	for _, o := range others {
		faults[o.name] = m.diskFaults[o.name]
		if o.name == who.Name {
			faults[o.name] = problem.Truncate(who.DiskFault, maxDiskFault)
		}
	}
	m.diskFaults = faults
}

// diskFaultOf returns the named monitor's last reported disk fault, or "".
func (m *Membership) diskFaultOf(name string) string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.diskFaults[name]
}
