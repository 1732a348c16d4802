package server

import (
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/resp"
)

// replyMode is the state of CLIENT REPLY. As in Redis, it also suppresses errors, but never a [resp.PushReply].
type replyMode struct {
	isOff        bool
	skipsCurrent bool
	skipsNext    bool
}

// advance begins the next command. As in Redis, an empty one counts too.
func (m *replyMode) advance() {
	m.skipsCurrent = m.skipsNext
	m.skipsNext = false
}

// isMuted reports whether the current command gets no reply.
func (m *replyMode) isMuted() bool { return m.isOff || m.skipsCurrent }

// CLIENT REPLY ON|OFF|SKIP
//
// The new mode applies to the reply that it returns.
func (m *replyMode) set(mode string) resp.Reply {
	switch ascii.ToUpper(mode) {
	case "ON":
		*m = replyMode{}
	case "OFF":
		m.isOff = true
	case "SKIP":
		m.skipsCurrent = true
		m.skipsNext = true
	default:
		return resp.ReplySyntaxError
	}
	return resp.ReplyOK
}

// keepRepliesAligned handles the unsupported commands after which a client does not expect exactly one reply per command.
// Clients match replies by position, so an error alone would give later commands each other's values.
func (d *dispatcher) keepRepliesAligned(args []string) {
	var isMisaligned bool
	switch d.session.command.Name {
	case "replconf": // Redis does not reply to a replica's acknowledgments.
		if len(args) > 1 && len(args)%2 == 1 && (ascii.EqualFold(args[1], "ACK") || ascii.EqualFold(args[1], "GETACK")) {
			d.session.replies.skipsCurrent = true
		}
	case "reset": // The client expects replies to resume, and messages to stop.
		isMisaligned = d.session.replies.isOff || d.subscriber.isRestricted() || d.session.isMonitoring
	case "client": // Redis changes the mode in the middle of EXEC's reply, which leaves that incomplete.
		isMisaligned = d.tx.isOpen && commands.IsSubcommand(args, "REPLY", 1)
	}

	if isMisaligned {
		d.session.closing = true
	}
}
