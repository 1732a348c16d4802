package commands

import (
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// This file implements the commands that can write a key in another database.

const replySameKey = resp.ErrorReply("ERR source and destination objects are the same")

func copyCommands() []executor.Command {
	return []executor.Command{
		{Name: "copy", Arity: -3, Keys: firstTwoKeys, LastKeyDatabase: copyDatabase, Run: copyKey, Event: keyevent.CopyTo},
		{Name: "move", Arity: 3, Keys: firstKeyTwice, LastKeyDatabase: moveDatabase, Run: moveKey},
	}
}

// COPY source destination [DB database] [REPLACE]
func copyKey(c *executor.Call) resp.Reply {
	database, replaces := parseCopyOptions(c.Args[3:], c.Database())
	executor.Check(database != c.Database() || c.Args[1] != c.Args[2], replySameKey)

	from, to := c.Items[0], c.Items[1]
	if !from.Exists || (to.Exists && !replaces) {
		return int64(0)
	}
	c.Duplicate(from, to)
	return int64(1)
}

func parseCopyOptions(args words, selected executor.Database) (database executor.Database, replaces bool) {
	database = selected
	for len(args) > 0 {
		if args.accept("REPLACE") {
			replaces = true
		} else {
			args.expect("DB")
			database = databaseArg(args.next())
		}
	}
	return database, replaces
}

func copyDatabase(args []string, selected executor.Database) executor.Database {
	database, _ := parseCopyOptions(args[3:], selected)
	return database
}

// MOVE key database
//
// Unlike RENAME, it cannot keep a collection's pages, because each database stores its own.
func moveKey(c *executor.Call) resp.Reply {
	executor.Check(databaseArg(c.Args[2]) != c.Database(), replySameKey)

	from, to := c.Items[0], c.Items[1]
	if !from.Exists || to.Exists {
		return int64(0)
	}
	c.Duplicate(from, to)
	from.Discard()
	c.Notify(0, keyevent.MoveFrom)
	c.Notify(1, keyevent.MoveTo)
	return int64(1)
}

func moveDatabase(args []string, _ executor.Database) executor.Database { return databaseArg(args[2]) }

func firstKeyTwice(args []string) []string { return []string{args[1], args[1]} }

func databaseArg(text string) executor.Database {
	database, rejection := executor.ParseDatabase(text)
	if rejection != nil {
		executor.Raise(rejection)
	}
	return database
}
