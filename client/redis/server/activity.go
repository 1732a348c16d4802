package server

import "context"

// Activity shows whether an application uses a server. Tools that only send commands such as INFO do not.
type Activity struct {
	// These count from the server's start.
	KeyRequests     int64 // completed commands with keys, scripts and transactions
	LoginRejections int64 // replies WRONGPASS, and NOAUTH to a command with keys

	Connected int64 // open connections
	KeyUsers  int64 // those of them that have used a key
	Waiting   int64 // blocked clients and subscriptions
}

// Activity returns the current figures.
func (s *Server) Activity() Activity {
	return Activity{
		KeyRequests:     s.stats.programs.Load(),
		LoginRejections: s.stats.loginRejections.Load(),
		Connected:       int64(s.clients.len()),
		KeyUsers:        s.stats.keyUsers.Load(),
		Waiting:         s.clients.blocked.Load() + int64(s.broker.len()),
	}
}

// countKeyRequest counts a program that the session has completed.
func (s *session) countKeyRequest() {
	s.stats.programs.Add(1)
	if s.hasUsedKey {
		return
	}

	s.hasUsedKey = true
	s.stats.keyUsers.Add(1)
	context.AfterFunc(s.ctx, func() { s.stats.keyUsers.Add(-1) })
}
