package daemon

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/pkg/sys/flags"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/spool"
)

// EnvPrefix is the prefix of the environment variables that set daemon flags.
const EnvPrefix = "UNDERSTUDY"

// Command describes a daemon's command line.
type Command struct {
	Program string           // the name by which the binary was invoked
	Kind    string           // "monitor" or "node"
	About   string           // the first paragraph of the help
	Example string           // the flags of a typical invocation
	Groups  []*pflag.FlagSet // the daemon's own flags; see [flags.NewGroup]
}

// helpIntro formats the start of the help from a [Command]'s About, Program and Example.
const helpIntro = `%s

Example:
  %s %s

Flags take one dash or two. Each has a variable, such as UNDERSTUDY_LOG_LEVEL for --log-level, which
the command line overrides. --version prints the version and the source revision.
`

// Parse reads the common flags and those of c from args and the environment, and sets up o.Log to write to stderr. It
// returns the names of the flags that either source set.
func (o *Options) Parse(c Command, args []string, stderr *spool.Writer) (given []string, err error) {
	encryption := flags.NewGroup("Encryption")
	encryptionFlags(encryption, &o.Encryption)

	diagnostics := flags.NewGroup("Logging and testing")
	format := diagnostics.String("log-format", "console", "log `format`: console or json")
	level := diagnostics.String("log-level", "info", "log `level`: debug, info, warn or error")
	diagnostics.BoolVar(&o.Pprof, "pprof", o.Pprof, "serve Go runtime profiles to administrators at /debug/pprof/")
	diagnostics.BoolVar(&o.AllowKill, "allow-kill", o.AllowKill,
		"for testing: allow operators to freeze this process and, if it is a node, to kill it")

	groups := append([]*pflag.FlagSet{o.processFlags(c.Kind)}, c.Groups...)
	groups = append(groups, encryption, diagnostics)
	fs := flags.Merge(c.Program, fmt.Sprintf(helpIntro, c.About, c.Program, c.Example), groups...)
	fs.SetOutput(stderr)

	if err := flags.Parse(fs, args); err != nil {
		return nil, err
	}
	ignored, err := readEnvironment(fs, os.Environ())
	if err != nil {
		return nil, err
	}

	if o.Log, err = NewLogger(stderr, *format, *level); err != nil {
		return nil, err
	}
	for _, variable := range slices.Sorted(maps.Keys(ignored)) {
		o.Log.Warn().Str("variable", variable).Str("detail", ignored[variable]).Msg("ignoring environment variable")
	}

	o.detectMemory(MachineMemory())
	o.OpenFiles = quota.OpenFiles()
	o.Freeze = freeze
	o.Output = stderr
	o.Supervisor = SupervisorFromEnv()
	o.flags = fs
	o.restart = newRestartCheck("/", c.Kind, fs)

	fs.Visit(func(f *pflag.Flag) { given = append(given, f.Name) })
	return given, nil
}

// processFlags defines the flags for the process's name, addresses and resources.
func (o *Options) processFlags(kind string) *pflag.FlagSet {
	required := ""
	if o.Name == "" {
		required = " (required)"
	}

	fs := flags.NewGroup("Process")
	fs.StringVar(&o.Name, "name", o.Name, "unique `name` of this "+kind+required)
	fs.StringVar(&o.Listen, "listen", o.Listen,
		"address to listen on, as `host:port`; a non-loopback address requires --secret-file or --insecure")
	fs.StringVar(&o.Advertise, "advertise", o.Advertise,
		"address at which others reach this "+kind+", as `host:port`; required when listening on 0.0.0.0 (default: --listen)")
	hostFlag(fs, &o.Hosts)
	fs.StringVar(&o.Data, "data", o.Data, "data `directory`, used exclusively by this "+kind+" (required)")
	flags.SizeVar(fs, &o.Memory, "memory",
		"memory limit of this process as a `size` of at least 128MiB (default: detected from the machine or cgroup)")
	return fs
}

// hostFlag registers --host, which appends to hosts. The machine's hostname is always included.
func hostFlag(fs *pflag.FlagSet, hosts *[]string) {
	if name, err := os.Hostname(); err == nil {
		*hosts = append(*hosts, name)
	}
	const usage = "additional host `name` by which clients reach this process, such as a load balancer's; " +
		"may be repeated or comma-separated"
	fs.Func("host", usage, func(text string) error {
		for name := range strings.SplitSeq(text, ",") {
			name = strings.TrimSpace(name)
			if name == "" || strings.ContainsAny(name, ":/*") {
				return fmt.Errorf("%q is not a host name such as db.example.org", name)
			}
			*hosts = append(*hosts, name)
		}
		return nil
	})
}
