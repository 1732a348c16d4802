// Package commands defines the Redis commands on keys. Each data type has a file, such as lists.go, which begins with a
// table of its commands. See https://redis.io/docs/latest/commands/.
//
// A command is a plain function, written as if it had the keys to itself. The caller of package executor reads
// them, and commits the changes atomically afterwards, whether the command was sent alone, in a transaction or by a script.
// To add one, write the function and add a row with its name, its arity and the position of its keys:
//
//	reader("hstrlen", 3, firstKey, hstrlen), // or writer, if it can modify a key
//
//	// HSTRLEN key field
//	func hstrlen(c *executor.Call) resp.Reply {
//		value, _ := c.OpenHash().Get(c.Args[2])
//		return int64(len(value))
//	}
//
// A collection that the command has opened and modified is saved automatically, or deleted if it is empty. Finally, move
// the name from unsupported.go to its flags in introspection.go, and run "make generate". Four rules apply:
//
//   - Never return an error. Raise it with [executor.Check] or [executor.Raise], as the parsers in arguments.go do, and do
//     so before modifying an item.
//   - Change no data but the call's items and collections, because a command runs again after a conflict.
//   - If Redis's keyspace notification has another name than the command, wrap the row in sending, or call
//     [executor.Call.Notify].
//   - Pass an element of a collection through [executor.Call.Hold] before returning it, which bounds the reply's memory.
//
// The package may import executor and the packages below it, including geo, hyperloglog and rdb.
package commands

import (
	"cmp"
	"strings"

	"github.com/rs/zerolog"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// UnknownName stands for the commands that Redis does not have either, in metrics and logs.
const UnknownName = "unknown"

// Table finds commands by name. It is safe for concurrent use once all commands have been added.
type Table struct {
	entries map[string]*Entry // by name, in lower and upper case
	ordered []*Entry          // the supported ones
	unknown *Entry
	module  *Entry
}

// Entry is a command, and the rules for where it may be used.
type Entry struct {
	executor.Command
	Category  string // its row in the list in docs/reference/redis.md; empty if the command is not supported
	NoScript  bool   // Redis does not allow it in scripts either
	ListsKeys bool   // it needs the cluster, although it has no keys

	isMissing   bool           // it is in [unsupportedCommands]
	subcommands map[string]int // see [subcommandArities]
}

// IsSupported reports whether the proxy executes the command.
func (e *Entry) IsSupported() bool { return e.Category != "" }

// NewTable returns a table with the commands of this package.
func NewTable(host Host, log zerolog.Logger) *Table {
	t := &Table{entries: map[string]*Entry{}, unknown: Declare(UnknownName, 0), module: Declare(moduleCommandName, 0)}
	for name := range strings.FieldsSeq(unsupportedCommands) {
		t.entries[name] = &Entry{Name: name, isMissing: true}
	}
	for name := range strings.FieldsSeq(probeCommands + laterCommands) {
		t.entries[name] = Declare(name, 0)
	}

	t.addAll("Strings", stringCommands())
	t.addAll("Lists", listCommands())
	t.addAll("Hashes", hashCommands())
	t.addAll("Sets", setCommands())
	t.addAll("Sorted sets", sortedSetCommands())
	t.addAll("Geospatial", geospatialCommands())
	t.addAll("Streams", streamCommands())
	t.addAll("Streams", consumerGroupCommands())
	t.addAll("HyperLogLogs", hyperLogLogCommands())
	t.addAll("Keys", keyCommands())
	t.addAll("Keys", copyCommands())
	t.addAll("Keys", dumpCommands())
	t.addAll("Keys", sortCommands())
	t.Add("Databases", &Entry{Command: reader("scan", -2, nil, newCursorTable(log).scan), ListsKeys: true})
	t.Add("Databases", &Entry{Command: reader("keys", 2, nil, listKeys), ListsKeys: true})
	t.Add("Databases", &Entry{Command: reader("randomkey", 1, nil, new(keySampler).randomKey), ListsKeys: true})
	t.Add("Databases", &Entry{Command: reader("dbsize", 1, nil, dbsize), ListsKeys: true})
	addHostCommands(t, host)
	t.Add("Connections", &Entry{Command: introspectionCommand(t)})
	addConnectionCommands(t)
	return t
}

// Declare returns an entry without a function, for a command that the caller executes itself.
func Declare(name string, arity int) *Entry {
	return &Entry{Name: name, Arity: arity}
}

// Add adds a supported command to a category.
func (t *Table) Add(category string, e *Entry) {
	e.Category = category
	e.subcommands = subcommandArities[e.Name]
	t.entries[e.Name] = e
	t.entries[ascii.ToUpper(e.Name)] = e
	t.ordered = append(t.ordered, e)
}

func (t *Table) addAll(category string, commands []executor.Command) {
	for _, cmd := range commands {
		t.Add(category, &Entry{Command: cmd})
	}
}

// Lookup returns the command that args invoke, which is never nil. It also returns an error reply if the command is not
// supported, or has the wrong number of arguments.
func (t *Table) Lookup(args []string) (*Entry, resp.Reply) {
	e := t.entries[args[0]]
	if e == nil {
		e = cmp.Or(t.entries[ascii.ToLower(args[0])], t.unknown)
	}
	if e == t.unknown && strings.Contains(args[0], ".") {
		e = t.module
	}

	switch {
	case !e.IsSupported():
		return e, rejectCommand(args[0], e.isMissing)
	case len(args) != e.Arity && (e.Arity > 0 || len(args) < -e.Arity):
		return e, resp.WrongArity(e.Name)
	case e.subcommands != nil && len(args) > 1 && !e.knowsSubcommand(args[1]):
		// As in Redis, this counts as an unknown command, so it aborts a transaction before any of that has run.
		return Declare(e.Name, 0), resp.Errorf("unknown subcommand '%.64s': Understudy does not support it", args[1])
	}
	return e, nil
}

// Supported returns the supported commands, in the order in which they were added. The caller must not modify them.
func (t *Table) Supported() []*Entry { return t.ordered }

// Knows reports whether name, in any case, is a command of Redis.
func (t *Table) Knows(name string) bool { return t.entries[ascii.ToLower(name)] != nil }

// Implements reports whether e is the named command, and supports the named subcommand. Names are as in Redis's
// statistics: "get" or "client|list".
func (e *Entry) Implements(name string) bool {
	parent, subcommand, hasSubcommand := strings.Cut(name, "|")
	return e.Name == parent && (!hasSubcommand || e.subcommands[subcommand] != 0)
}

// knowsSubcommand reports whether e has that subcommand, in any case, in Redis 7.2.
func (e *Entry) knowsSubcommand(name string) bool {
	name = ascii.ToLower(keyword(name))
	return e.subcommands[name] != 0 || isListed(unsupportedSubcommands, e.Name+"|"+name)
}

// writer returns a command whose keyspace notification is the event with its own name, if there is one.
func writer(name string, arity int, keys func([]string) []string, run func(*executor.Call) resp.Reply) executor.Command {
	return executor.Command{Name: name, Arity: arity, Keys: keys, Run: run, Event: keyevent.Named(name)}
}

// sending returns cmd with another keyspace notification.
func sending(event keyevent.Event, cmd executor.Command) executor.Command {
	cmd.Event = event
	return cmd
}

func reader(name string, arity int, keys func([]string) []string, run func(*executor.Call) resp.Reply) executor.Command {
	return executor.Command{Name: name, Arity: arity, Keys: keys, Run: run, ReadOnly: true}
}

func blocker(name string, arity int, keys func([]string) []string, run func(*executor.Call) resp.Reply) executor.Command {
	return executor.Command{Name: name, Arity: arity, Keys: keys, Run: run, Blocks: true}
}
