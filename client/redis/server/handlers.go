package server

import (
	"context"
	"strings"

	"github.com/rs/zerolog"

	"understudy.example/client/redis/engine"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
)

// handler executes a command that needs the state of its connection.
type handler struct {
	// run returns the reply, or [responded].
	run   func(d *dispatcher, args []string) resp.Reply
	flags handlerFlags
}

// responded is what a handler returns if it has arranged for its replies itself.
type responded struct{}

type handlerFlags int

const (
	// immediate commands run as they arrive, even inside MULTI. The others run after all earlier commands, because they
	// may observe those, or change how they are executed. Inside MULTI, they are rejected unless they have afterCommit.
	immediate       handlerFlags = 1 << iota
	afterCommit                  // inside MULTI, it runs after the commit, which the other commands cannot notice
	keepsBatch                   // it does not wait for earlier commands, because clients send it before each of theirs
	beforeLogin                  // the command needs no password
	whileSubscribed              // a subscriber may send it in RESP2
	unsubscribes                 // see [subscriber.finishUnsubscribing]
	withKeys                     // it can name keys, although its entry declares none
	guardsExec                   // if it is skipped, a pipelined EXEC must not commit without it
)

// has reports whether h has any of the flags.
func (h handler) has(flags handlerFlags) bool { return h.flags&flags != 0 }

// handlerTable has the handlers of each command, by the lowercase name of a subcommand, or by "" for all others.
type handlerTable map[*commands.Entry]map[string]handler

// lookup returns the handler for args, which invoke cmd. It is zero if package commands does all the work.
func (t handlerTable) lookup(cmd *commands.Entry, args []string) handler {
	rows := t[cmd]
	for subcommand, h := range rows {
		if subcommand != "" && len(args) > 1 && ascii.EqualFold(args[1], subcommand) {
			return h
		}
	}
	return rows[""]
}

// Commands returns the commands that a server supports. They cannot be run.
func Commands() []*commands.Entry {
	table, _ := newCommandTable(nil, zerolog.Nop())
	return table.Supported()
}

// newCommandTable returns all commands, and the handlers of those that this package executes.
func newCommandTable(h commands.Host, log zerolog.Logger) (*commands.Table, handlerTable) {
	byName := map[string]handler{
		"select":   {onTransaction((*transaction).selectDatabase), immediate},
		"flushdb":  {(*dispatcher).flush, 0},
		"flushall": {(*dispatcher).flush, 0},
		"replconf": {onSession((*session).replconf), 0},
		"sync":     {(*dispatcher).sync, 0},

		"subscribe":    {onSubscriber((*subscriber).subscribe, presence.Channel), whileSubscribed},
		"psubscribe":   {onSubscriber((*subscriber).subscribe, presence.Pattern), whileSubscribed},
		"ssubscribe":   {onSubscriber((*subscriber).subscribe, presence.ShardChannel), whileSubscribed},
		"unsubscribe":  {onSubscriber((*subscriber).unsubscribe, presence.Channel), whileSubscribed | unsubscribes},
		"punsubscribe": {onSubscriber((*subscriber).unsubscribe, presence.Pattern), whileSubscribed | unsubscribes},
		"sunsubscribe": {onSubscriber((*subscriber).unsubscribe, presence.ShardChannel), whileSubscribed | unsubscribes},

		"multi":   {onTransaction((*transaction).multi), immediate},
		"exec":    {onTransaction((*transaction).exec), immediate},
		"discard": {onTransaction((*transaction).discard), immediate},
		"watch":   {onTransaction((*transaction).watch), immediate | withKeys | guardsExec},
		"unwatch": {onTransaction((*transaction).unwatch), immediate},

		"eval":       {(*dispatcher).eval, immediate | withKeys},
		"evalsha":    {(*dispatcher).eval, immediate | withKeys},
		"eval_ro":    {(*dispatcher).eval, immediate | withKeys},
		"evalsha_ro": {(*dispatcher).eval, immediate | withKeys},
		"script":     {(*dispatcher).script, immediate},

		"auth":  {onSession((*session).auth), beforeLogin},
		"hello": {onSession((*session).hello), beforeLogin},
		"quit":  {(*dispatcher).quit, immediate | beforeLogin | whileSubscribed},
		"ping":  {(*dispatcher).ping, immediate | whileSubscribed},
		"wait":  {(*dispatcher).wait, immediate},

		"client":          {(*dispatcher).client, afterCommit},
		"client tracking": {(*dispatcher).client, 0},
		"client reply":    {(*dispatcher).clientReply, keepsBatch},
		"client caching":  {(*dispatcher).clientCaching, keepsBatch},

		"config get":       {(*dispatcher).configGet, immediate},
		"config set":       {onAdmin((*admin).configSet), 0},
		"config resetstat": {onAdmin((*admin).configResetStat), afterCommit},

		"info":    {(*dispatcher).info, immediate},
		"monitor": {onAdmin((*admin).monitor), 0},
		"slowlog": {onAdmin((*admin).slowlog), afterCommit},
	}

	table := commands.NewTable(h, log)
	handlers := handlerTable{}
	for name, row := range byName {
		command, subcommand, _ := strings.Cut(name, " ")
		entry, _ := table.Lookup([]string{command}) // It lacks its arguments.
		if handlers[entry] == nil {
			handlers[entry] = map[string]handler{}
		}
		handlers[entry][subcommand] = row
	}
	return table, handlers
}

func onAdmin(run func(*admin, []string) resp.Reply) func(*dispatcher, []string) resp.Reply {
	return func(d *dispatcher, args []string) resp.Reply { return run(d.admin, args) }
}

func onSession(run func(*session, []string) resp.Reply) func(*dispatcher, []string) resp.Reply {
	return func(d *dispatcher, args []string) resp.Reply { return run(d.session, args) }
}

func onTransaction(run func(*transaction, []string) resp.Reply) func(*dispatcher, []string) resp.Reply {
	return func(d *dispatcher, args []string) resp.Reply { return run(d.tx, args) }
}

func onSubscriber(
	run func(*subscriber, []string, presence.Kind) resp.Reply, kind presence.Kind,
) func(*dispatcher, []string) resp.Reply {
	return func(d *dispatcher, args []string) resp.Reply { return run(d.subscriber, args[1:], kind) }
}

// QUIT
func (d *dispatcher) quit(args []string) resp.Reply {
	d.subscriber.quit()
	return d.session.quit(args)
}

// FLUSHDB|FLUSHALL [SYNC|ASYNC]
func (d *dispatcher) flush(args []string) resp.Reply {
	if len(args) > 1 && !commands.IsSubcommand(args, "SYNC", 0) && !commands.IsSubcommand(args, "ASYNC", 0) {
		return resp.ReplySyntaxError
	}

	all := ascii.EqualFold(args[0], "FLUSHALL")
	isShared := d.server.options.HomeMap == protocol.DefaultMapName && !d.server.options.MayFlushDefault
	if isShared && (all || d.session.database == 0) { // Frameworks flush to clear their own cache.
		return resp.Failuref(resp.CodeNoPermission, "%s would delete every application's keys in the map default: "+
			"run understudy map create NAME, and start the proxy with --map NAME", ascii.ToUpper(args[0]))
	}

	defer d.server.tracking.InvalidateAll()
	return d.pipeline.query(func(ctx context.Context, cluster *engine.Conn) (resp.Reply, error) {
		return resp.ReplyOK, cluster.Flush(ctx, d.session.database, all)
	})
}

// EVAL|EVAL_RO script numkeys [key ...] [arg ...]
// EVALSHA|EVALSHA_RO sha1 numkeys [key ...] [arg ...]
func (d *dispatcher) eval(args []string) resp.Reply {
	cmd, script, rejection := d.server.scripts.Bind(d.session.command.Name, args)
	if rejection != nil {
		return d.tx.deferReply(rejection)
	}

	r := d.submit(cmd, args, d.tx.scriptBytes(script))
	if r == replyQueued {
		d.tx.scripts[script] = true
	}
	return r
}

// SCRIPT LOAD|EXISTS|FLUSH ...
//
// It takes effect on arrival even in a transaction, because that is when a later EVALSHA looks for its script.
func (d *dispatcher) script(args []string) resp.Reply {
	return d.tx.deferReply(d.server.scripts.Manage(args))
}

// PING [message]
//
// Outside a transaction, ping waits or fails as a read does while reads are failing.
func (d *dispatcher) ping(args []string) resp.Reply {
	if d.tx.isOpen {
		return d.executeOrdinary(args)
	}
	if len(args) > 2 {
		return resp.WrongArity("ping")
	}

	if d.server.readsFail.Load() {
		failure := d.pipeline.query(func(ctx context.Context, _ *engine.Conn) (resp.Reply, error) {
			return nil, d.server.options.Engine.Probe(ctx)
		})
		if failure != nil {
			return failure
		}
	}

	if d.subscriber.isRestricted() {
		return []resp.Reply{"pong", strings.Join(args[1:], "")}
	}
	return d.runAlone(args)
}

// INFO [section ...]
func (d *dispatcher) info(args []string) resp.Reply {
	if !d.tx.isOpen { // Its figures include the earlier commands.
		d.pipeline.flush()
	}
	return d.executeOrdinary(args)
}

// CONFIG GET pattern [pattern ...]
func (d *dispatcher) configGet(args []string) resp.Reply {
	if failure := d.admin.refreshSettings(args[2:]); failure != nil {
		return d.tx.reject(failure)
	}
	return d.executeOrdinary(args)
}

// CLIENT REPLY ON|OFF|SKIP
func (d *dispatcher) clientReply(args []string) resp.Reply {
	if len(args) != 3 {
		return resp.WrongArity("client|reply")
	}
	return d.session.replies.set(args[2])
}

// CLIENT CACHING YES|NO
func (d *dispatcher) clientCaching(args []string) resp.Reply {
	if len(args) != 3 {
		return resp.WrongArity("client|caching")
	}
	return d.tracker.setCaching(args[2])
}

// CLIENT ID|GETNAME|INFO
// CLIENT SETNAME name
// CLIENT SETINFO|TRACKING|LIST|KILL ...
func (d *dispatcher) client(args []string) resp.Reply {
	switch {
	case commands.IsSubcommand(args, "ID", 0):
		return d.session.id
	case commands.IsSubcommand(args, "SETINFO", 2):
		return d.session.library.set(args[2], args[3])
	case commands.IsSubcommand(args, "SETNAME", 1):
		if rejection := checkClientName(args[2]); rejection != nil {
			return rejection
		}
		d.session.name = args[2]
		return resp.ReplyOK
	case commands.IsSubcommand(args, "GETNAME", 0):
		if d.session.name == "" {
			return nil
		}
		return d.session.name
	case ascii.EqualFold(args[1], "TRACKING") && len(args) > 2:
		return d.tracker.set(args[2], args[3:])
	case ascii.EqualFold(args[1], "LIST"):
		return d.admin.listClients(args[2:])
	case commands.IsSubcommand(args, "INFO", 0):
		return d.admin.describeClient()
	case ascii.EqualFold(args[1], "KILL") && len(args) > 2:
		return d.admin.killClients(args[2:])
	}
	return commands.RejectSubcommand(args,
		"ID", "INFO", "LIST", "KILL", "GETNAME", "SETNAME", "SETINFO", "REPLY", "TRACKING", "CACHING")
}
