package server

import (
	"context"

	"understudy.example/client/redis/tracking"
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/resp"
)

// trackingMemoryRatio limits the tracked keys to that part of the proxy's memory.
const trackingMemoryRatio = 16

// tracker is a connection's state of CLIENT TRACKING. Package tracking decides when its keys are invalidated.
type tracker struct {
	server *Server
	id     int64
	out    *output

	client *tracking.Client // nil while tracking is off
	trackingOptions
	unlink      func() // lets the connection outlive its target
	isException bool   // CLIENT CACHING precedes the current command
}

type trackingOptions struct {
	targetID int64 // of the connection that gets the invalidations
	isOptIn  bool
	isOptOut bool
}

// CLIENT TRACKING ON|OFF [REDIRECT id] [OPTIN|OPTOUT] [NOLOOP]
func (t *tracker) set(state string, options []string) resp.Reply {
	o, rejection := t.parseOptions(options)
	switch {
	case rejection != nil:
		return rejection
	case ascii.EqualFold(state, "OFF"):
		t.stop(t.server.tracking.Forget)
		return resp.ReplyOK
	case !ascii.EqualFold(state, "ON"):
		return resp.ReplySyntaxError
	}

	if o.isOptIn && o.isOptOut {
		return resp.Errorf("You can't use both OPTIN and OPTOUT")
	}
	target := t.server.clients.find(o.targetID)
	if target == nil {
		return resp.Errorf("The client ID you want redirect to does not exist") // Frappe looks for this text.
	}

	t.stop(t.server.tracking.InvalidateClient)
	t.trackingOptions = o
	t.client = &tracking.Client{ID: t.id, Notify: target.subscriber.invalidate}

	// A target that reconnects has another ID, and only the loss of this connection makes the client redirect again.
	stopFollowing := context.AfterFunc(target.open, func() {
		if t.server.draining.Err() == nil { // A shutdown closes it too, but after its replies.
			t.out.disconnect()
		}
	})
	target.redirected.Add(1)
	t.unlink = func() {
		stopFollowing()
		target.redirected.Add(-1)
	}
	return resp.ReplyOK
}

// redirect returns the field redir of CLIENT LIST.
func (t *tracker) redirect() int64 {
	switch {
	case t.client == nil:
		return -1
	case t.targetID != t.id:
		return t.targetID
	}
	return 0
}

func (t *tracker) parseOptions(args []string) (trackingOptions, resp.Reply) {
	o := trackingOptions{targetID: t.id}
	for ; len(args) > 0; args = args[1:] {
		switch option := ascii.ToUpper(args[0]); {
		case option == "OPTIN":
			o.isOptIn = true
		case option == "OPTOUT":
			o.isOptOut = true
		case option == "NOLOOP": // It suppresses nothing, because a watch does not report who has written.
		case option == "BCAST", option == "PREFIX":
			return o, resp.Failuref(resp.CodeUnsupported, "CLIENT TRACKING does not support %s: omit it, or use OPTIN", option)
		case option != "REDIRECT" || len(args) < 2:
			return o, resp.ReplySyntaxError
		case o.targetID != t.id:
			return o, resp.Errorf("A client can only redirect to a single other client")
		default:
			args = args[1:]
			id, ok := resp.ParseInteger(args[0])
			if !ok {
				return o, resp.ReplyNotInteger
			}
			o.targetID = id
		}
	}
	return o, nil
}

// CLIENT CACHING YES|NO
func (t *tracker) setCaching(choice string) resp.Reply {
	isValid := (t.isOptIn && ascii.EqualFold(choice, "YES")) || (t.isOptOut && ascii.EqualFold(choice, "NO"))
	if t.client == nil || !isValid {
		return resp.Errorf("CLIENT CACHING takes only YES after CLIENT TRACKING ON OPTIN, or NO after OPTOUT")
	}
	t.isException = true
	return resp.ReplyOK
}

// tracksCurrent reports whether the client may cache the reply to the current command. It does by default unless it has
// chosen OPTIN, and CLIENT CACHING makes an exception.
func (t *tracker) tracksCurrent() bool { return t.client != nil && t.isOptIn == t.isException }

// finishCommand ends the effect of CLIENT CACHING after one command or transaction.
func (t *tracker) finishCommand(name string, inTransaction bool) {
	t.isException = t.isException && (inTransaction || name == "client")
}

// close stops tracking for a closed connection. A client that redirects keeps its cache, so it must be told.
func (t *tracker) close() {
	if t.targetID == t.id {
		t.stop(t.server.tracking.Forget)
	} else {
		t.stop(t.server.tracking.InvalidateClient)
	}
}

// stop stops tracking if it is on, and calls remove to take the connection's keys out of the table.
func (t *tracker) stop(remove func(*tracking.Client)) {
	if t.client == nil {
		return
	}

	t.unlink()
	remove(t.client)
	t.client = nil
	t.isException = false
}
