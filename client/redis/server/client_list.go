package server

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/routing"
)

// clientLine is a line of CLIENT LIST.
type clientLine struct {
	id        int64
	address   string
	connected time.Time
	clientStatus
	local *clientEntry // nil for a client of another proxy
}

func (e *clientEntry) line() clientLine {
	return clientLine{e.id, e.out.socket.address, e.connected, e.currentStatus(), e}
}

// String returns the fields in Redis's order. It omits those that are not known of another proxy's client.
func (l clientLine) String() string {
	var text strings.Builder
	add := func(isKnown bool, format string, values ...any) {
		if isKnown {
			fmt.Fprintf(&text, format, values...)
		}
	}

	isLocal := l.local != nil
	var localAddress string
	var unsent unsentOutput
	if isLocal {
		localAddress = l.local.out.socket.localAddress()
		unsent = l.local.out.unsent()
	}
	totalBytes := resp.ReadBufferBytes + l.memory.input + l.memory.arguments + l.memory.transaction + l.memory.subscriptions +
		unsent.bytes

	add(true, "id=%d addr=%s", l.id, l.address)
	add(isLocal, " laddr=%s", localAddress)
	add(true, " name=%s age=%d idle=%d flags=%s db=%d",
		l.name, max(0, time.Since(l.connected)/time.Second), time.Since(l.since)/time.Second, l.flags(), l.database)
	add(isLocal, " sub=%d psub=%d ssub=%d multi=%d", l.topics.channels, l.topics.patterns, l.topics.shardChannels, l.queued)

	// redis-py fails to parse CLIENT INFO without these. A connection has no fixed output buffer, so obl is always 0.
	add(isLocal, " qbuf=%d qbuf-free=%d", l.memory.input, max(0, resp.ReadBufferBytes-l.memory.input))
	add(isLocal, " argv-mem=%d multi-mem=%d", l.memory.arguments, l.memory.transaction)
	add(isLocal, " obl=0 oll=%d omem=%d tot-mem=%d", unsent.chunks, unsent.bytes, totalBytes)

	add(true, " cmd=%s user=default", cmp.Or(l.command, "NULL"))
	add(isLocal, " redir=%d", l.redirect)
	add(true, " resp=%d lib-name=%s lib-ver=%s\n", 2+resp.BoolReply(l.resp3), l.library.name, l.library.version)
	return text.String()
}

func (l clientLine) flags() string {
	letter := func(text string, isSet bool) string {
		if isSet {
			return text
		}
		return ""
	}

	flags := letter("O", l.isMonitoring) + letter("P", l.isSubscriber) + letter("x", l.inTransaction) +
		letter("b", l.isBlocked) + letter("t", l.isTracking) + letter("U", l.local != nil && l.local.out.socket.isUnix())
	return cmp.Or(flags, "N")
}

// clientFilter selects clients for CLIENT LIST or CLIENT KILL.
type clientFilter func(clientLine) bool

// CLIENT INFO
func (a *admin) describeClient() resp.Reply {
	a.status.publish()
	return resp.Verbatim{Format: "txt", Text: a.status.entry.line().String()}
}

// CLIENT LIST [TYPE type|ID id [id ...]]
func (a *admin) listClients(options []string) resp.Reply {
	selects, rejection := parseListFilter(options)
	if rejection != nil {
		return rejection
	}

	a.status.publish()
	peers := a.readPeers()
	return a.buildLargeReply(func() resp.Reply {
		lines := announcedClients(peers)
		for _, e := range a.server.clients.all() {
			lines = append(lines, e.line())
		}

		// This proxy's clients come first, and each proxy's are sorted by age.
		slices.SortFunc(lines, func(a, b clientLine) int { return cmp.Compare(a.id, b.id) })
		var text strings.Builder
		for _, l := range lines {
			if selects(l) {
				text.WriteString(l.String())
			}
		}
		return resp.Verbatim{Format: "txt", Text: text.String()}
	})
}

// peersTimeout lets CLIENT LIST wait for a failover, but not for an outage that no probe has detected yet.
const peersTimeout = 3 * time.Second

// readPeers returns the records of the other proxies, or none in an outage, when operators need CLIENT LIST the most.
func (a *admin) readPeers() *presence.Peers {
	ctx, cancel := context.WithTimeout(a.session.ctx, peersTimeout)
	defer cancel()

	if !a.server.readsFail.Load() {
		if peers, err := a.pipeline.cluster.Peers(routing.WithWantedFunc(ctx, nil)); err == nil {
			return peers
		}
	}
	return new(presence.Peers)
}

func parseListFilter(options []string) (clientFilter, resp.Reply) {
	switch {
	case len(options) == 0:
		return func(clientLine) bool { return true }, nil

	case len(options) == 2 && ascii.EqualFold(options[0], "TYPE"):
		return parseClientType(options[1])

	case len(options) >= 2 && ascii.EqualFold(options[0], "ID"):
		ids := map[int64]bool{}
		for _, text := range options[1:] {
			id, ok := resp.ParseInteger(text)
			if !ok {
				return nil, resp.Errorf("Invalid client ID")
			}
			ids[id] = true
		}
		return func(l clientLine) bool { return ids[l.id] }, nil
	}
	return nil, resp.ReplySyntaxError
}

func parseClientType(text string) (clientFilter, resp.Reply) {
	switch kind := ascii.ToLower(text); kind {
	case "normal", "pubsub":
		return func(l clientLine) bool { return l.isSubscriber == (kind == "pubsub") }, nil
	case "master", "replica", "slave":
		return func(clientLine) bool { return false }, nil
	}
	return nil, resp.Errorf("Unknown client type '%.64s'", text)
}

// CLIENT KILL address
// CLIENT KILL [ID id] [TYPE type] [USER name] [ADDR address] [LADDR address] [SKIPME YES|NO]
//
// It closes only this proxy's connections.
func (a *admin) killClients(options []string) resp.Reply {
	hasOnlyAddress := len(options) == 1
	if hasOnlyAddress {
		options = []string{"ADDR", options[0], "SKIPME", "NO"}
	}
	if len(options)%2 != 0 {
		return resp.ReplySyntaxError
	}

	// As in Redis, a repeated filter replaces the earlier one.
	filters := map[string]clientFilter{}
	for pair := range slices.Chunk(append([]string{"SKIPME", "YES"}, options...), 2) {
		name := ascii.ToUpper(pair[0])
		filter, rejection := parseKillFilter(name, pair[1], a.session.id)
		if rejection != nil {
			return rejection
		}
		filters[name] = filter
	}

	a.status.publish()
	var killed int64
	for _, e := range a.server.clients.all() {
		if !matchesAll(filters, e.line()) {
			continue
		}

		killed++
		if e == a.status.entry {
			a.session.closing = true // It still gets this reply.
		} else {
			e.disconnect()
		}
	}

	switch {
	case !hasOnlyAddress:
		return killed
	case killed == 0:
		return resp.Errorf("No such client")
	}
	return resp.ReplyOK
}

func matchesAll(filters map[string]clientFilter, l clientLine) bool {
	for _, matches := range filters {
		if !matches(l) {
			return false
		}
	}
	return true
}

func parseKillFilter(name, value string, ownID int64) (clientFilter, resp.Reply) {
	switch name {
	case "ID":
		id, ok := resp.ParseInteger(value)
		if !ok || id < 1 {
			return nil, resp.Errorf("client-id should be greater than 0")
		}
		return func(l clientLine) bool { return l.id == id }, nil
	case "TYPE":
		return parseClientType(value)
	case "USER":
		if value != "default" {
			return nil, resp.Errorf("No such user '%.64s'", value)
		}
		return func(clientLine) bool { return true }, nil
	case "ADDR":
		return func(l clientLine) bool { return l.address == value }, nil
	case "LADDR":
		return func(l clientLine) bool { return l.local.out.socket.localAddress() == value }, nil
	case "SKIPME":
		if skips := ascii.EqualFold(value, "YES"); skips || ascii.EqualFold(value, "NO") {
			return func(l clientLine) bool { return !skips || l.id != ownID }, nil
		}
	}
	return nil, resp.ReplySyntaxError
}
