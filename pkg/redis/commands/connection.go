package commands

// connectionCommands are those that a proxy's server executes itself, because they need the state of a connection. They are
// declared here so that a script gets the same reply to them in the primary.
var connectionCommands = []struct {
	category, name string
	arity          int
	noScript       bool
}{
	{"Databases", "select", 2, false},
	{"Databases", "flushdb", -1, false},
	{"Databases", "flushall", -1, false},
	{"Databases", "replconf", -1, true},
	{"Databases", "sync", 1, true},

	{"Pub/sub", "subscribe", -2, true},
	{"Pub/sub", "psubscribe", -2, true},
	{"Pub/sub", "ssubscribe", -2, true},
	{"Pub/sub", "unsubscribe", -1, true},
	{"Pub/sub", "punsubscribe", -1, true},
	{"Pub/sub", "sunsubscribe", -1, true},

	{"Transactions", "multi", 1, true},
	{"Transactions", "exec", -1, true},
	{"Transactions", "discard", 1, true},
	{"Transactions", "watch", -2, true},
	{"Transactions", "unwatch", 1, true},

	{"Scripts", "eval", -3, true},
	{"Scripts", "evalsha", -3, true},
	{"Scripts", "eval_ro", -3, true},
	{"Scripts", "evalsha_ro", -3, true},
	{"Scripts", "script", -2, true},

	{"Connections", "auth", -2, true},
	{"Connections", "hello", -1, true},
	{"Connections", "quit", -1, true},
	{"Connections", "client", -2, true},
	{"Connections", "wait", 3, false},

	{"Monitoring", "monitor", 1, true},
	{"Monitoring", "slowlog", -2, false},
}

func addConnectionCommands(t *Table) {
	for _, cmd := range connectionCommands {
		entry := Declare(cmd.name, cmd.arity)
		entry.NoScript = cmd.noScript
		t.Add(cmd.category, entry)
	}
}
