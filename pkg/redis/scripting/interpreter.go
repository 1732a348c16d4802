package scripting

import (
	"errors"
	"fmt"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/lua"
	"understudy.example/pkg/redis/resp"
)

var (
	// ErrMemory fails a script that exceeds [Memory.Values].
	ErrMemory = resp.MemoryLimitf(
		"the script needs over an eighth of the proxy's --memory: nothing was applied; raise --memory")
	errScriptNesting = resp.Failuref(resp.CodeLimit,
		"the script, its data or its reply is nested too deeply: nothing was applied")
)

// The work around the interpreter, in the steps of [executor.Call.Spend].
const (
	startSteps     = 2000
	dispatchSteps  = 200
	rejectionSteps = 2000
	logSteps       = 1000
	valueSteps     = 50 // to convert an argument or an element of a reply
)

// interpreter is one run of a script.
type interpreter struct {
	runner   *Runner
	outer    *executor.Call    // of EVAL
	database executor.Database // SELECT in a script does not affect its connection
}

// run executes EVAL or one of its variants. As in Redis, a script that raises an error keeps its earlier writes.
func (r *Runner) run(c *executor.Call, s *script, seed [2]uint64) resp.Reply {
	i := &interpreter{runner: r, outer: c, database: c.Database()}

	spend := func(steps int64) error {
		c.Spend(steps)
		return c.Err()
	}

	options := lua.Options{Memory: r.memory.Values, Seed: seed, Host: i, Spend: spend}
	machine := r.environment.NewMachine(options)
	names := scriptKeys(c.Args)
	machine.SetStrings("KEYS", names)
	machine.SetStrings("ARGV", c.Args[3+len(names):])

	c.Spend(startSteps)
	value, err := machine.Run(s.code)
	reply := i.toReply(value, 0)

	if raised, ok := errors.AsType[*lua.Error](err); ok {
		return replyForScriptError(raised, s)
	}
	c.Abort(scriptFailure(err))
	return reply
}

// scriptFailure converts the errors of package lua to failures. err may be nil.
func scriptFailure(err error) error {
	switch missing, isUnsupported := errors.AsType[lua.UnsupportedError](err); {
	case isUnsupported:
		return resp.Failuref(resp.CodeUnsupported, "%v inside scripts", missing)
	case errors.Is(err, lua.ErrMemory):
		return ErrMemory
	case errors.Is(err, lua.ErrTooDeep):
		return errScriptNesting
	}
	return err
}

func replyForScriptError(raised *lua.Error, s *script) resp.ErrorReply {
	message, ok := field[string](raised.Value, "err")
	if _, isTable := raised.Value.(*lua.Table); !isTable {
		message = "ERR " + raised.Error()
	} else if !ok {
		message = "ERR unknown error"
	}

	message = problem.Truncate(resp.BeforeZero(message), maxScriptErrorBytes)
	return resp.ErrorReply(fmt.Sprintf("%s script: %s, on @%s:%d.", message, s.hash, scriptName, raised.Line))
}

// call executes the command in the arguments of redis.call or redis.pcall. It does not return after a [resp.Failure].
func (i *interpreter) call(c lua.Call) resp.Reply {
	if c.Len() == 0 {
		return resp.Errorf("Please specify at least one argument for this redis lib call")
	}

	c.Spend(dispatchSteps + c.Len()*valueSteps)
	args := make([]string, c.Len())
	size := resp.Size{Ordinary: len(args) * resp.ElementBytes}
	for index := range args {
		switch value := c.Arg(index + 1).(type) {
		case string:
			args[index] = value
		case float64:
			args[index] = formatArgument(value)
		default:
			return resp.Errorf("Lua redis lib command arguments must be strings or integers")
		}

		size = size.Plus(resp.ArgumentSize(len(args[index])))
		if err := size.Check(i.outer.MaxValue()); err != nil {
			c.Abort(err)
		}
	}

	// No command has a longer name, and converting it to lower case would be slow.
	const maxNameBytes = 64
	args[0] = args[0][:min(len(args[0]), maxNameBytes)]

	r := i.dispatch(args)
	if f, ok := r.(resp.Failure); ok {
		i.outer.Abort(f)
	}
	if i.outer.Err() != nil {
		c.Abort(i.outer.Err())
	}
	return r
}

// dispatch executes a script's command.
func (i *interpreter) dispatch(args []string) resp.Reply {
	cmd, rejection := i.runner.commands.Lookup(args)
	if rejection != nil {
		i.outer.Spend(rejectionSteps)
	}

	switch _, isFailure := rejection.(resp.Failure); {
	case isFailure:
		return rejection
	case !cmd.IsSupported():
		return resp.Errorf("Unknown Redis command called from script")
	case rejection != nil:
		return resp.Errorf("Wrong number of args calling Redis command from script")
	case cmd.Name == "select":
		i.outer.Spend(int64(len(args[1])))
		r := i.selectDatabase(args[1])
		i.outer.Trace(i.database, args)
		return r
	case cmd.NoScript:
		return resp.Errorf("This Redis command is not allowed from script")
	case cmd.Run == nil:
		return resp.Failuref(resp.CodeUnsupported, "%s is not supported inside scripts", ascii.ToUpper(cmd.Name))
	case i.outer.Command.ReadOnly && !cmd.ReadOnly:
		return resp.Errorf("Write commands are not allowed from read-only scripts.")
	}

	return i.outer.Invoke(&cmd.Command, args, i.database)
}

func (i *interpreter) selectDatabase(number string) resp.Reply {
	selected, rejection := executor.ParseDatabase(number)
	if rejection != nil {
		return rejection
	}

	i.database = selected
	return resp.ReplyOK
}
