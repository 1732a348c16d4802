package redis

import (
	"context"
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/safepath"
	"understudy.example/client/internal/show"
	"understudy.example/client/redis/migrate"
	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/textfile"
)

// redisTimeout is the default limit of each round trip to a Redis server. It outlasts a failover.
const redisTimeout = time.Minute

const redisURLHelp = `
A URL is redis://[USER:PASSWORD@]HOST[:PORT][/N], rediss:// for TLS (set
SSL_CERT_FILE for a private CA, or add ?ssl_cert_reqs=none to skip
verification), or unix:///PATH[?db=N]. A path that ends in .env stands for
the REDIS_URL in that file, which keeps its password out of ps. Any other
path is an RDB file.`

// redisOperand is an RDB file, or a Redis URL and the other sources of its password.
type redisOperand struct {
	file           string // if set, there is no endpoint
	endpoint       migrate.Endpoint
	envFile        string // if set, resolve reads the endpoint from this file
	passwordFile   string
	flag, variable string
}

func (o *redisOperand) register(f *pflag.FlagSet, flag, variable string) {
	o.flag, o.variable = flag, variable
	f.StringVar(&o.passwordFile, flag, "", "password `FILE`; or set $"+variable)
}

func (o *redisOperand) parse(operand string) error {
	// A mistyped URL must not become a path, because errors would then quote its password.
	hasDirectory := strings.HasPrefix(operand, "./") || (strings.HasPrefix(operand, "/") && !strings.HasPrefix(operand, "//"))
	isPath := hasDirectory || (operand != "" && !strings.ContainsAny(operand, ":@"))
	switch {
	case strings.HasSuffix(operand, ".env") && !strings.Contains(operand, ":"):
		o.envFile = operand
	case isPath, strings.HasSuffix(operand, ".rdb") && !strings.Contains(operand, "://"):
		o.file = operand
	default:
		return o.parseURL(operand)
	}
	return nil
}

// source is like [redisOperand.resolve], but may also open a file. The caller must call release unless there is an error.
func (o *redisOperand) source(ctx context.Context, s framework.Session) (_ migrate.Source, release func(), _ error) {
	if o.file == "" {
		endpoint, err := o.resolve(ctx, s)
		return endpoint, func() {}, err
	}

	f, err := safepath.OpenFile(o.file, os.O_RDONLY|syscall.O_NONBLOCK, 0) // A named pipe must not block it.
	return migrate.File{File: f}, func() { _ = f.Close() }, err
}

func (o *redisOperand) parseURL(url string) (err error) {
	o.endpoint, err = migrate.ParseURL(url)
	o.endpoint.PasswordVariable = o.variable
	if o.endpoint.HasPassword() && o.passwordFile != "" {
		return fmt.Errorf("--%s conflicts with the password in the URL: remove one", o.flag)
	}
	return err
}

// readEnvFile takes the endpoint from a file like the one that proxy --install writes.
func (o *redisOperand) readEnvFile() error {
	data, err := safepath.ReadFile(o.envFile)
	if err != nil {
		return err
	}

	url := envfile.Variables(envfile.Parse(envfile.Text(data)))["REDIS_URL"].Value
	if url == "" {
		return fmt.Errorf("%s has no line REDIS_URL=URL", o.envFile)
	}

	if err := o.parseURL(url); err != nil {
		return fmt.Errorf("REDIS_URL in %s: %w", o.envFile, err)
	}
	return nil
}

// resolve returns the endpoint with the password from its URL, the file or else the variable. It warns if the
// server will not be verified.
func (o *redisOperand) resolve(ctx context.Context, s framework.Session) (migrate.Endpoint, error) {
	if o.envFile != "" {
		if err := o.readEnvFile(); err != nil {
			return o.endpoint, err
		}
	}

	if o.endpoint.SkipsVerify() {
		fmt.Fprintf(s.Stderr, "warning: the certificate of %s is not verified, "+
			"so anyone who intercepts the connection can read the password and read or change the data\n", o.endpoint)
	}

	switch {
	case o.endpoint.HasPassword():
		return o.endpoint, nil
	case o.passwordFile == "":
		return o.endpoint.WithPassword(s.Env(o.variable)), nil
	}

	f, err := safepath.Open(o.passwordFile)
	if err != nil {
		return o.endpoint, fmt.Errorf("--%s: %w", o.flag, err)
	}
	defer f.Close()

	const maxPasswordBytes = 16 << 10
	data, err := framework.ReadInput(ctx, f, maxPasswordBytes)
	if err != nil {
		return o.endpoint, err
	}

	if text, err := textfile.Decode(data); err == nil { // Otherwise it is binary, which Redis allows.
		data = text
	}

	password := strings.TrimRight(string(data), "\r\n")
	if password == "" {
		return o.endpoint, fmt.Errorf("%s is empty: write the password to it, or remove --%s", o.passwordFile, o.flag)
	}
	return o.endpoint.WithPassword(password), nil
}

// withProgress calls run with options that show its progress, in a log if there is no terminal.
func withProgress[T any](s framework.Session, run func(migrate.Options) (T, error)) (T, error) {
	progress := show.NewProgress(s.Stderr)
	defer progress.End()

	options := migrate.Options{Timeout: s.Timeout, Progress: progress.ShowText}
	if !show.IsTerminal(s.Stderr) {
		options.Progress = framework.LogProgress(s)
	}
	return run(options)
}
