package redis

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"understudy.example/client/proxy/redis/lua"
	"understudy.example/pkg/problem"
)

// scriptTimeout limits the time that a program spends in scripts, not counting reads from the cluster.
const scriptTimeout = time.Second

var (
	errScriptTimeout = failuref(codeLimit, "the script ran for over a second: nothing was applied")
	errScriptMemory  = failuref(codeLimit, "the script needs over an eighth of the proxy's --memory: nothing was applied")
	errScriptNesting = failuref(codeLimit, "the script, its data or its reply is nested too deeply: nothing was applied")
)

// interpreter is one run of a script.
type interpreter struct {
	*execution
	machine  *lua.Machine
	database database // SELECT in a script does not affect its connection
	readOnly bool

	timer   *time.Timer // interrupts the machine
	resumed time.Time   // when timer was last started
}

// runScript executes EVAL or one of its variants. As in Redis, a script that raises an error keeps its earlier writes.
func (e *execution) runScript(s step) reply {
	server := e.group.server
	i := &interpreter{execution: e, database: s.database, readOnly: s.cmd.readOnly || s.script.noWrites}

	// The map's queue runs one script at a time, so each may use all of this memory.
	memory := server.Memory / interpreterMemoryRatio
	i.machine = server.environment.NewMachine(lua.Options{Memory: memory, Seed: s.seed, Host: i})
	names := scriptKeys(s.args)
	i.machine.SetStrings("KEYS", names)
	i.machine.SetStrings("ARGV", s.args[3+len(names):])

	e.interpreter = i
	i.startTimer()
	value, err := i.machine.Run(s.script.code)
	r := i.toReply(value, 0)
	i.stopTimer()
	e.interpreter = nil

	if raised, ok := errors.AsType[*lua.Error](err); ok {
		return replyForScriptError(raised, s.script)
	}
	e.abort(scriptFailure(err))
	return r
}

func (i *interpreter) startTimer() {
	i.resumed = time.Now()
	i.timer = time.AfterFunc(i.group.server.scriptTimeout-i.scriptTime, i.machine.Interrupt)
}

// checkTime enforces the timeout in work that the timer does not interrupt.
func (i *interpreter) checkTime() {
	if i.scriptTime+time.Since(i.resumed) > i.group.server.scriptTimeout {
		i.abort(errScriptTimeout)
	}
}

func (i *interpreter) stopTimer() {
	i.scriptTime += time.Since(i.resumed)
	if !i.timer.Stop() || i.scriptTime > i.group.server.scriptTimeout {
		i.abort(errScriptTimeout)
	}
}

// scriptFailure converts the errors of package lua to failures. err may be nil.
func scriptFailure(err error) error {
	switch missing, isUnsupported := errors.AsType[lua.UnsupportedError](err); {
	case isUnsupported:
		return failuref(codeUnsupported, "%v inside scripts", missing)
	case errors.Is(err, lua.ErrMemory):
		return errScriptMemory
	case errors.Is(err, lua.ErrTooDeep):
		return errScriptNesting
	}
	return err
}

func replyForScriptError(raised *lua.Error, s *script) errorReply {
	message, ok := field[string](raised.Value, "err")
	if _, isTable := raised.Value.(*lua.Table); !isTable {
		message = "ERR " + raised.Error()
	} else if !ok {
		message = "ERR unknown error"
	}

	message = problem.Truncate(beforeZero(message), maxScriptErrorBytes)
	return errorReply(fmt.Sprintf("%s script: %s, on @%s:%d.", message, s.hash, scriptName, raised.Line))
}

// call executes the command in the arguments of redis.call or redis.pcall. It does not return after a [failure].
func (i *interpreter) call(c lua.Call) reply {
	if c.Len() == 0 {
		return errorf("Please specify at least one argument for this redis lib call")
	}

	args := make([]string, c.Len())
	bytes := 0
	for index := range args {
		switch value := c.Arg(index + 1).(type) {
		case string:
			args[index] = value
		case float64:
			args[index] = formatArgument(value)
		default:
			return errorf("Lua redis lib command arguments must be strings or integers")
		}

		bytes += elementBytes + len(args[index])
		if bytes > maxCommandBytes {
			c.Abort(errCommandTooLarge)
		}
	}

	r := i.dispatch(args)
	if f, ok := r.(failure); ok {
		i.abort(f)
	}
	if i.err != nil {
		c.Abort(i.err)
	}
	return r
}

// dispatch executes a script's command.
func (i *interpreter) dispatch(args []string) reply {
	cmd, rejection := i.group.server.lookUp(args)
	switch _, isFailure := rejection.(failure); {
	case isFailure:
		return rejection
	case cmd.support != supported:
		return errorf("Unknown Redis command called from script")
	case rejection != nil:
		return errorf("Wrong number of args calling Redis command from script")
	case cmd.name == "select":
		return i.selectDatabase(args[1])
	case cmd.noScript:
		return errorf("This Redis command is not allowed from script")
	case cmd.run == nil:
		return failuref(codeUnsupported, "%s is not supported inside scripts", strings.ToUpper(cmd.name))
	case i.readOnly && !cmd.readOnly:
		return errorf("Write commands are not allowed from read-only scripts.")
	}

	s := i.group.server.prepare(cmd, args, i.database)
	if s.reply != nil {
		return s.reply
	}
	if reads := i.group.missingReads(s); len(reads) > 0 {
		i.loadUndeclared(reads)
	}

	if i.err != nil {
		return nil
	}
	return i.runCommand(s)
}

func (i *interpreter) selectDatabase(number string) reply {
	selected, rejection := parseDatabase(number)
	if rejection != nil {
		return rejection
	}

	if g := i.group; g.server.needsLegacyCheck(selected) {
		i.readLate(func() error {
			return g.useCluster(func(ctx context.Context) error { return g.server.checkLegacyMap(ctx, selected) })
		})
	}
	i.database = selected
	return replyOK
}
