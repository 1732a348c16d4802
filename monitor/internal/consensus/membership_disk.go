package consensus

import (
	"context"
	"sync"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// This file has what the monitors know of each other's disks.

// maxDiskFault bounds another monitor's [wire.DiskFault], in bytes. That has a name and advice besides the error.
const maxDiskFault = 2 * protocol.MaxFaultLength

// Announce sends this monitor's description to all others now, and not only in the next round. It returns
// when each has answered or timed out, and ignores errors.
func (m *Membership) Announce(ctx context.Context) {
	var sending sync.WaitGroup
	for _, o := range m.others() {
		sending.Go(func() { m.locate(ctx, o) })
	}
	sending.Wait()
}

// recordDiskFault keeps another monitor's report about its disk, until the next one arrives. The answers of the last round
// are not enough: a monitor with a failed disk cannot start again, and the status must still name the cause.
// Only the entries of present members are kept, which bounds their number.
func (m *Membership) recordDiskFault(who wire.MonitorSelf) {
	others := m.others()
	m.mu.Lock()
	defer m.mu.Unlock()
	faults := map[string]string{}
	for _, o := range others {
		faults[o.name] = m.diskFaults[o.name]
		if o.name == who.Name {
			faults[o.name] = problem.Head(who.DiskFault, maxDiskFault)
		}
	}
	m.diskFaults = faults
}

// diskFaultOf returns why the named monitor cannot write to its disk, as far as this one knows, or "".
func (m *Membership) diskFaultOf(name string) string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.diskFaults[name]
}
