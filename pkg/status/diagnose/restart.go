package diagnose

import (
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// checkRestarts reports the running processes that would not start again.
func (c *checker) checkRestarts() {
	for _, m := range c.Monitors {
		if m.RestartFault != nil {
			c.add(restartFinding(Subject{KindMonitor, m.Name}, hostname(m.Address), *m.RestartFault))
		}
	}
	for _, n := range c.Nodes {
		if n.RestartFault != nil && n.State != protocol.StateUnreachable && !n.Removed {
			c.add(restartFinding(Subject{KindNode, n.Name}, hostname(n.Address), *n.RestartFault))
		}
	}
}

func restartFinding(s Subject, host string, fault wire.RestartFault) Finding {
	f := Finding{
		Code: RestartWouldFail, Subject: s,
		Summary: s.Kind + " " + s.Name + " would not start again",
		Impact:  "It stays down after the next reboot of its machine",
	}

	switch fault.Kind {
	case wire.RestartDisabled:
		f.NextStep = "Enable its unit on " + host
		f.Command = "systemctl enable understudy-" + s.Kind
	case wire.RestartPackage:
		f.NextStep = "Reinstall the package on " + host + ", because its program or its account is missing"
	case wire.RestartFile:
		f.NextStep = "Restore " + fault.File + " on " + host + ", and let the service account read it"
	case wire.RestartSettings:
		f.NextStep = "Correct " + fault.File + " on " + host + ", where its log shows the error"
	default: // from a later version
		f.NextStep = "Fix the cause that its log shows on " + host
	}
	return f
}
