package rounds

import (
	"time"

	"understudy.example/pkg/redis/resp"
)

// ErrClientLeft reports that commands were dropped because [Client.IsWanted] returned false.
var ErrClientLeft = resp.Failuref(resp.CodeUnavailable,
	"the connection was closed during an outage: nothing was applied").Routine()

// BuffersFullError reports that commands had no effect because [Client.AdmitsReply] returned false. They can run again.
type BuffersFullError struct{ ReplyBytes int }

// Error implements error.
func (BuffersFullError) Error() string { return "no memory for the reply" }

// ErrRepliesLost reports a write whose retry, after a failover, found only part of its response in the deduplication
// cache. That takes 64 MiB of unacknowledged responses.
var ErrRepliesLost = resp.Failuref(resp.CodeUnavailable,
	"the reply was lost in a failover: the command may have been applied")

// Client is what the execution of programs needs to know of their connection. It is called from one goroutine at a time,
// and only while the connection waits for them.
type Client interface {
	// IsWanted reports whether the commands may still be sent. It is a [routing.WantedFunc]. Once false, it stays false.
	IsWanted(lastOutage time.Time) bool
	// HasLeft reports whether the client has closed the connection.
	HasLeft() bool
	// AdmitsReply reports whether there is memory for replies of that size.
	AdmitsReply(bytes int) bool
}
