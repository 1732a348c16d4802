// Command memory implements go run ./deploy/local -memory. It serves an understudytest cluster on a local port, for
// testing applications written in any language.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/pflag"

	"understudy.example/pkg/daemon/etcdapi"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/flags"
	"understudy.example/pkg/understudy/understudytest"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code, err := run(ctx, os.Args[1:], os.Stdout)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "local -memory: "+err.Error())
	}
	os.Exit(code)
}

// run serves until ctx is done and returns the exit code.
func run(ctx context.Context, args []string, out io.Writer) (int, error) {
	fs := pflag.NewFlagSet("local -memory", pflag.ContinueOnError)
	fs.SetOutput(out)
	memory := fs.Bool("memory", true, "run a single in-memory process, for testing applications")
	port := fs.Int("port", 8080, "port to listen on; 0 selects a free port")
	maps := fs.String("maps", "", "`names` of additional maps to create, for example orders,users")
	switch err := flags.Parse(fs, args); {
	case errors.Is(err, pflag.ErrHelp):
		return problem.ExitOK, nil
	case err != nil:
		return problem.ExitUsage, err
	case !*memory:
		return problem.ExitUsage, errors.New("omit -memory to run a real cluster")
	case *port < 0 || *port > 65535:
		return problem.ExitUsage, fmt.Errorf("-port %d is out of range: 0 to 65535", *port)
	}
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", fmt.Sprint("127.0.0.1:", *port))
	if err != nil {
		return problem.ExitFailed, fmt.Errorf("%w: choose another port with -port", err)
	}
	cluster := understudytest.Start(etcdapi.Listener(ln))
	defer cluster.Close()
	for name := range strings.FieldsFuncSeq(*maps, func(r rune) bool { return r == ',' }) {
		if err := cluster.CreateMap(name); err != nil {
			return problem.ExitUsage, fmt.Errorf("-maps: %w", err)
		}
	}
	fmt.Fprintf(out, `ready at http://%[1]s
The data is in memory only; Ctrl-C stops. Try, from another terminal:
  curl -m 15 -X PUT -d Ada http://%[1]s/v1/kv/name
  curl -m 15 -X POST http://%[1]s/v1/faults/failover   # or hang, lose-answer, hang-after-write, resume
`, ln.Addr())
	<-ctx.Done()
	return problem.ExitOK, nil
}
