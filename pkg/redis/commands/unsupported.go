package commands

import (
	"slices"
	"strings"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/resp"
)

// unsupportedCommands lists the other commands of Redis 7.2, which get a [resp.Failure]. A test compares it with a real
// Redis.
const unsupportedCommands = "fcall fcall_ro lcs restore-asking swapdb" + adminCommands

// adminCommands is the part of [unsupportedCommands] that monitoring tools, consoles and libraries try routinely.
const adminCommands = `
	function migrate object pfdebug pfselftest
	acl bgrewriteaof bgsave debug failover lastsave latency lolwut module psync replicaof
	reset role save shutdown slaveof waitaof`

// laterCommands lists the commands that Redis 8.8 has added since 7.2. They get the ERR of any unknown command, because
// libraries try one, and take every other error as proof that it exists. The list only gives them a name in
// logs and metrics.
const laterCommands = `
	delex digest hotkeys increx msetex trimslots

	hexpire hexpireat hexpiretime hgetdel hgetex hpersist hpexpire hpexpireat hpexpiretime hpttl hsetex httl
	xackdel xcfgset xdelex xidmprecord xnack

	arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop arring
	arscan arseek arset
	vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim`

// probeCommands lists the unsupported commands that clients try while they connect. They expect ERR, which a hosted or
// standalone Redis also returns.
const probeCommands = "asking cluster readonly readwrite sentinel"

// moduleCommandName stands for a command with a dot, such as JSON.GET, in metrics and logs. Clients try one to
// detect a module.
const moduleCommandName = "module-command"

// unsupportedSubcommands lists the other subcommands that the supported commands have in Redis 7.2.
const unsupportedSubcommands = `
	client|getredir client|help client|no-evict client|no-touch
	client|pause client|trackinginfo client|unblock client|unpause
	command|docs command|getkeys command|getkeysandflags command|help
	config|help config|rewrite
	memory|doctor memory|help memory|malloc-stats memory|purge memory|stats
	pubsub|help script|debug script|help script|kill slowlog|help xgroup|help xinfo|help`

// rejectCommand returns the reply to a command that is not supported. It keeps Redis's wording, which clients look for to
// fall back to older commands. isMissing reports that the command is in [unsupportedCommands].
func rejectCommand(name string, isMissing bool) resp.Reply {
	const format = "unknown command '%.64s': Understudy does not support it"

	switch {
	case !isMissing:
		return resp.Errorf(format, name)
	case isListed("save bgsave", ascii.ToLower(name)):
		return resp.Failuref(resp.CodeUnsupported, format+", because every write is on disk: for a file, run redis-cli --rdb FILE",
			name).Routine()
	case isListed(adminCommands, ascii.ToLower(name)):
		return resp.Failuref(resp.CodeUnsupported, format, name).Routine()
	}
	return resp.Failuref(resp.CodeUnsupported, format, name)
}

// RejectSubcommand returns the reply to a subcommand that is not supported, or has the wrong number of arguments.
// [Table.Lookup] has already rejected those that Redis 7.2 lacks.
func RejectSubcommand(args []string, supported ...string) resp.Reply {
	const format = "unknown subcommand '%.64s': Understudy supports %s"

	if slices.Contains(supported, ascii.ToUpper(args[1])) {
		return resp.WrongArity(ascii.ToLower(args[0] + "|" + args[1]))
	}
	return resp.Failuref(resp.CodeUnsupported, format, args[1], strings.Join(supported, ", ")).Routine()
}

// IsProbe reports whether r, an error reply to the named command, only tells a client that an optional feature is missing.
func IsProbe(name string, r resp.Reply) bool {
	switch r := r.(type) {
	case resp.Failure:
		return r.Code == resp.CodeUnsupported && !resp.IsServiceFailure(r)
	case resp.ErrorReply:
		// Some clients try HELLO before AUTH, and vendors keep adding subcommands of CLIENT to their handshakes.
		isHandshake := isListed("hello client command config "+probeCommands, name)
		return (isHandshake && r.Code() != "WRONGPASS") || name == moduleCommandName
	}
	return false
}

// IsSubcommand reports whether args invoke the named subcommand with that many arguments of its own.
func IsSubcommand(args []string, name string, count int) bool {
	return len(args) == 2+count && ascii.EqualFold(args[1], name)
}

// isListed reports whether name is one of the words of list.
func isListed(list, name string) bool {
	for word := range strings.FieldsSeq(list) {
		if word == name {
			return true
		}
	}
	return false
}
