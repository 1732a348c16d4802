package rival

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	redigo "github.com/gomodule/redigo/redis"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/pkg/transport/wire"
)

// Three servers are needed so that, after one fails, the new master still has a replica to acknowledge writes.
const (
	redisServers   = 3
	redisSentinels = 3
)

// redisSettings makes acknowledged writes as durable as Redis allows. Clients also send WAIT 1 after each write.
const redisSettings = `bind 127.0.0.1
port %d
dir %s
appendonly yes
appendfsync always
save ""
repl-diskless-sync yes
repl-diskless-sync-delay 0
min-replicas-to-write 1
min-replicas-max-lag 10
`

// 500ms is the lowest timeout that avoids false positives on a busy machine. A sentinel pings once per timeout.
const sentinelSettings = `bind 127.0.0.1
port %d
dir %s
sentinel monitor map 127.0.0.1 %d 2
sentinel down-after-milliseconds map 500
sentinel failover-timeout map 3000
sentinel parallel-syncs map 2
`

// redis is a Redis deployment with Sentinel.
type redis struct {
	processes
	servers   []string // addresses
	sentinels []string
}

func startRedis(ctx context.Context, dir string) (Rival, error) {
	server, err := findBinary("redis-server", "redis-server")
	if err != nil {
		return nil, err
	}
	sentinel, err := findBinary("redis-sentinel", "redis-sentinel")
	if err != nil {
		return nil, err
	}
	addresses, err := cluster.FreeAddresses(ctx, redisServers+redisSentinels)
	if err != nil {
		return nil, err
	}
	r := &redis{processes: newProcesses(), servers: addresses[:redisServers], sentinels: addresses[redisServers:]}
	first := port(r.servers[0])
	if err := r.configureServers(dir, server); err != nil {
		return nil, err
	}
	for i, address := range r.sentinels {
		settings := strings.Replace(sentinelSettings, "map 127.0.0.1 %d", "map 127.0.0.1 "+strconv.Itoa(first), 1)
		if err := r.configure(dir, "sentinel"+strconv.Itoa(i+1), sentinel, settings, port(address)); err != nil {
			return nil, err
		}
	}
	return r, r.startAll()
}

// configureServers makes the first server the master, and the others its replicas.
func (r *redis) configureServers(dir, program string) error {
	for i, address := range r.servers {
		settings := redisSettings
		if i > 0 {
			settings += fmt.Sprintf("replicaof 127.0.0.1 %d\n", port(r.servers[0]))
		}
		if err := r.configure(dir, serverName(i), program, settings, port(address)); err != nil {
			return err
		}
	}
	return nil
}

func serverName(i int) string { return "redis" + strconv.Itoa(i+1) }

func port(address string) int {
	_, p, _ := net.SplitHostPort(address)
	n, _ := strconv.Atoi(p) // generated locally, so always valid
	return n
}

// configure writes a process's configuration file, which Sentinel later rewrites.
func (r *redis) configure(dir, name, program, settings string, port int) error {
	dataDir := filepath.Join(dir, name)
	if err := os.MkdirAll(dataDir, 0o755); err != nil {
		return err
	}
	file := filepath.Join(dataDir, "settings.conf")
	if err := os.WriteFile(file, fmt.Appendf(nil, settings, port, dataDir), 0o644); err != nil {
		return err
	}
	r.add(name, dir, program, file)
	return nil
}

// master returns the master's address from the first sentinel that responds.
func (r *redis) master(ctx context.Context) (string, error) {
	var errs []error
	for _, s := range r.sentinels {
		res, err := runCommand(ctx, s, "SENTINEL", "get-master-addr-by-name", "map")
		switch {
		case err != nil:
			errs = append(errs, err)
		case len(res) == 2:
			return net.JoinHostPort(textOf(res[0]), textOf(res[1])), nil
		}
	}
	return "", fmt.Errorf("no sentinel reports a master: %w", errors.Join(errs...))
}

// runCommand runs a single command, whose reply is an array, on a new connection.
func runCommand(ctx context.Context, address, command string, args ...any) ([]any, error) {
	c, err := dialRedis(ctx, address)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	return redigo.Values(c.Do(command, args...))
}

// Primary returns the master reported by the sentinels, after verifying its role.
func (r *redis) Primary(ctx context.Context) (name, address string, err error) {
	if address, err = r.master(ctx); err != nil {
		return "", "", err
	}
	role, err := runCommand(ctx, address, "ROLE")
	if err != nil {
		return "", "", err
	}
	i := slices.Index(r.servers, address)
	if i < 0 || len(role) == 0 || textOf(role[0]) != "master" {
		return "", "", fmt.Errorf("%s is reported as master but has another role", address)
	}
	return serverName(i), address, nil
}

// WaitReady waits until both replicas follow the master, and every sentinel has discovered them and the other
// sentinels.
func (r *redis) WaitReady(ctx context.Context) error {
	return await(ctx, func(ctx context.Context) error {
		_, address, err := r.Primary(ctx)
		if err != nil {
			return err
		}
		for _, s := range r.sentinels {
			if err := checkSentinel(ctx, s, "SENTINEL", "sentinels", redisSentinels-1); err != nil {
				return err
			}
			if err := checkSentinel(ctx, s, "SENTINEL", "replicas", redisServers-1); err != nil {
				return err
			}
		}
		role, err := runCommand(ctx, address, "ROLE")
		if err != nil {
			return err
		}
		var replicas []any
		if _, err := redigo.Scan(role, nil, nil, &replicas); err != nil || len(replicas) != redisServers-1 {
			return fmt.Errorf("not every server follows %s", address)
		}
		return nil
	})
}

// checkSentinel checks that a sentinel lists the expected number of replicas or sentinels, all healthy.
func checkSentinel(ctx context.Context, sentinel, command, what string, want int) error {
	res, err := runCommand(ctx, sentinel, command, what, "map")
	if err != nil {
		return err
	}
	if len(res) != want {
		return fmt.Errorf("sentinel %s knows %d %s of %d", sentinel, len(res), what, want)
	}
	for _, entry := range res {
		fields, err := redigo.StringMap(entry, nil)
		if err != nil {
			return err
		}
		if flags := fields["flags"]; strings.Contains(flags, "down") || strings.Contains(flags, "disconnected") {
			return fmt.Errorf("sentinel %s reports one of the %s as %s", sentinel, what, flags)
		}
	}
	return nil
}

// onMaster calls do with a connection to the master.
func (r *redis) onMaster(ctx context.Context, do func(redigo.Conn) error) error {
	_, address, err := r.Primary(ctx)
	if err != nil {
		return err
	}
	c, err := dialRedis(ctx, address)
	if err != nil {
		return err
	}
	defer c.Close()
	return do(c)
}

// batchSize limits the number of keys per command.
const batchSize = 1000

// Items reads the keys with the given prefix from the master.
func (r *redis) Items(ctx context.Context, prefix string) ([]wire.Item, error) {
	stored := map[string]string{}
	err := r.onMaster(ctx, func(c redigo.Conn) error {
		keys, err := redigo.Strings(c.Do("KEYS", prefix+"*"))
		if err != nil {
			return err
		}
		for chunk := range slices.Chunk(keys, batchSize) {
			values, err := redigo.Strings(c.Do("MGET", arguments(chunk)...))
			if err != nil {
				return err
			}
			if len(values) != len(chunk) {
				return fmt.Errorf("MGET returned %d values for %d keys", len(values), len(chunk))
			}
			for i, v := range values {
				stored[chunk[i]] = v
			}
		}
		return nil
	})
	return items(stored), err
}

// Remove deletes keys.
func (r *redis) Remove(ctx context.Context, keys []string) error {
	return r.onMaster(ctx, func(c redigo.Conn) error {
		for chunk := range slices.Chunk(keys, batchSize) {
			if _, err := c.Do("DEL", arguments(chunk)...); err != nil {
				return err
			}
		}
		return nil
	})
}

// Open returns a client that rediscovers the master through the sentinels after any error.
func (r *redis) Open() call.Caller { return &redisCaller{master: r.master} }

// NewRedisCaller returns the client that is used against Redis, for any server at address.
func NewRedisCaller(address string) call.Caller {
	return &redisCaller{master: call.FixedTarget(address)}
}

type redisCaller struct {
	master   func(context.Context) (address string, err error)
	conn     redigo.Conn // nil if not connected
	skipWait bool        // do not send WAIT after a write, because the server has no replica
}

// Close closes the connection.
func (c *redisCaller) Close() {
	if c.conn != nil {
		_ = c.conn.Close()
		c.conn = nil
	}
}

// Call reads or writes a key. It discards the value that a write returns.
func (c *redisCaller) Call(ctx context.Context, req call.Request) call.Response {
	if c.conn == nil {
		address, err := c.master(ctx)
		if err == nil {
			c.conn, err = dialRedis(ctx, address)
		}
		if err != nil {
			c.conn = nil
			return call.Response{Code: call.NoConnection, Detail: err.Error()}
		}
	}
	resp, err := c.send(req)
	if err == nil {
		return resp
	}
	c.Close() // an error reply may also mean that this is no longer the master
	resp = call.Response{Code: call.NoResponse, Detail: err.Error(), MaybeApplied: true}
	if text, ok := errors.AsType[redigo.Error](err); ok {
		code, _, _ := strings.Cut(string(text), " ")
		resp.Code, resp.MaybeApplied = strings.ToLower(code), false
	}
	return resp
}

func (c *redisCaller) send(req call.Request) (call.Response, error) {
	words := commandFor(req)
	command, args := words[0], arguments(words[1:])

	if req.Method == http.MethodGet {
		res, err := c.conn.Do(command, args...)
		if err != nil {
			return call.Response{}, err
		}
		if res == nil {
			return call.Response{Status: http.StatusNotFound, Code: "not_found"}, nil
		}
		return call.Response{Status: http.StatusOK, Body: []byte(textOf(res))}, nil
	}

	if c.skipWait {
		if _, err := c.conn.Do(command, args...); err != nil {
			return call.Response{}, err
		}
		return call.Response{Status: http.StatusNoContent, MaybeApplied: true}, nil
	}

	// Do also sends the buffered write, and returns its error if it has one.
	if err := c.conn.Send(command, args...); err != nil {
		return call.Response{}, err
	}
	acks, err := redigo.Int(c.conn.Do("WAIT", 1, 500))
	if err != nil {
		return call.Response{}, err
	}
	if acks < 1 {
		return call.Response{}, errors.New("no other server has acknowledged the write within 500 ms")
	}
	return call.Response{Status: http.StatusNoContent, MaybeApplied: true}, nil
}

// limiterScript is a fixed-window rate limiter. It returns the count and the time until the window ends.
const limiterScript = `local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {count, redis.call('PTTL', KEYS[1])}`

// commandFor returns the Redis command for a request.
func commandFor(req call.Request) []string {
	seconds := strconv.Itoa(int(req.TTL.Seconds()))
	switch {
	case req.Command != nil:
		return req.Command
	case req.Method == http.MethodGet:
		return []string{"GET", req.Key}
	case req.Limit:
		return []string{"EVAL", limiterScript, "1", req.Key, "60000"}
	case req.Increment:
		return []string{"INCR", req.Key}
	case req.Method == http.MethodPost:
		return []string{"GETEX", req.Key, "EX", seconds}
	case req.TTL != 0:
		return []string{"SET", req.Key, string(req.Body), "EX", seconds}
	}
	return []string{"SET", req.Key, string(req.Body)}
}
