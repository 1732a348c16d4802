package operations

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/host"
	"understudy.example/client/operations/setup"
	"understudy.example/deploy/test/integration/framework"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/flags"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/sys/systemd"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/skew"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

const bootIDFile = "proc/sys/kernel/random/boot_id"

// setupEnv is a network of empty machines with the package installed, for testing init and join.
type setupEnv struct {
	t       *testing.T
	dir     string
	net     *memnet.Net
	logs    *framework.LogBuffer
	servers []*setupMachine
	store   *setupStore // nil without a bucket
	// hasBootIDs gives new machines a boot ID, so that their nodes watch their proxies.
	hasBootIDs bool
}

func withSetupEnv(t *testing.T, scenario func(t *testing.T, s *setupEnv)) {
	t.Helper()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		s := &setupEnv{t: t, dir: dir, net: skew.New(t).Network(), logs: &framework.LogBuffer{}}
		t.Cleanup(func() { s.logs.PrintIfFailed(t) })
		t.Cleanup(func() {
			for _, m := range s.servers {
				m.powerOff()
			}
			s.net.Close()
		})
		scenario(t, s)
	})
}

// setupMachine implements [host.Machine]. Its fake systemd runs real daemons configured from the files under its root
// directory.
type setupMachine struct {
	env            *setupEnv
	name, ip, root string
	host           *memnet.Host
	processes      map[string]*framework.Process // by unit
	enabled        map[string]bool
	starts         int
	lifetime       host.Lifetime // lifetime of ip
	// commandHook, if set, is called before each command and can make it fail.
	commandHook func(command string) error
}

func (s *setupEnv) add(name, ip string) *setupMachine {
	m := &setupMachine{
		env: s, name: name, ip: ip, root: filepath.Join(s.dir, strings.Repeat("m", len(s.servers)+1)),
		host: s.net.Host(ip), processes: map[string]*framework.Process{}, enabled: map[string]bool{},
	}
	for _, file := range []string{
		"run/systemd/system/x", "usr/lib/systemd/system/understudy-node.service", "usr/lib/systemd/system/understudy-monitor.service",
		"usr/lib/systemd/system/understudy-backup.timer",
	} {
		m.write(file, "")
	}
	m.write("etc/understudy/node.env", "# the name\n#UNDERSTUDY_NAME=\nUNDERSTUDY_PRIORITY=50\n")
	if s.hasBootIDs {
		m.write(bootIDFile, ip)
	}
	s.servers = append(s.servers, m)
	return m
}

// threeMachines sets up a three-machine cluster and writes one key. It returns the machines and the token printed by
// init.
func (s *setupEnv) threeMachines() (small, one, two *setupMachine, token setup.Token) {
	small, one, two = s.add("small", "10.0.0.3"), s.add("one", "10.0.0.1"), s.add("two", "10.0.0.2")
	token = s.parseToken(small.mustInit(setup.Options{}, setup.Token{}))
	require.Contains(s.t, one.mustJoin(setup.Options{}, token), "one is in sync with map default. Failover requires a second")
	require.Contains(s.t, two.mustJoin(setup.Options{}, token), "two is in sync with map default\n")
	require.NoError(s.t, one.call(http.MethodPut, "/v1/kv/k", []byte("1"), nil))
	return small, one, two, token
}

// parseToken parses the token on the last line of out.
func (s *setupEnv) parseToken(out string) setup.Token {
	s.t.Helper()
	token, err := setup.ParseToken(out[strings.LastIndex(strings.TrimSpace(out), "\n"):])
	require.NoError(s.t, err, out)
	return token
}

func (s *setupMachine) Root() string { return s.root }

func (s *setupMachine) IsRoot() bool { return true }

func (s *setupMachine) Hostname() (string, error) { return s.name, nil }

func (s *setupMachine) Networks() ([]netip.Prefix, error) {
	return []netip.Prefix{netip.MustParsePrefix(s.ip + "/24")}, nil
}

func (s *setupMachine) Lifetimes() map[netip.Addr]host.Lifetime {
	return map[netip.Addr]host.Lifetime{netip.MustParseAddr(s.ip): s.lifetime}
}

func (s *setupMachine) SourceAddr(context.Context, string) (netip.Addr, error) {
	return netip.ParseAddr(s.ip)
}

func (s *setupMachine) Listen(ctx context.Context, address string) (net.Listener, error) {
	return s.host.Listen(ctx, address)
}

func (s *setupMachine) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	return s.host.Dial(ctx, network, address)
}

func (s *setupMachine) Run(ctx context.Context, program string, args ...string) (string, error) {
	if program == "journalctl" {
		return "the end of the log", nil
	}
	if s.commandHook != nil {
		if err := s.commandHook(strings.Join(args, " ")); err != nil {
			return "", err
		}
	}
	if program == "understudy-monitor" {
		return s.testBucket(ctx, args[1], args[3])
	}
	verb, unit := args[0], args[len(args)-1]
	if (verb == "is-active" && !s.processes[unit].Running()) || (verb == "is-enabled" && !s.enabled[unit]) {
		return "", errors.New("no")
	}
	if verb == "enable" || verb == "disable" {
		s.enabled[unit] = verb == "enable"
	}
	if (verb == "stop" || verb == "restart") && s.processes[unit].Running() {
		_ = s.processes[unit].Stop() // A daemon stopped during startup returns an error.
	}
	if (verb == "start" || verb == "restart") && !s.processes[unit].Running() {
		s.starts++
		s.translateSettings(unit)
		s.processes[unit] = framework.StartProcess(s.daemon(unit))
	}
	return "", nil
}

// translateSettings does what a daemon's unit does before it starts.
func (s *setupMachine) translateSettings(unit string) {
	if kind := unitKind(unit); kind == "monitor" || kind == "node" {
		acceptAll := envfile.Check{Entry: func(envfile.Entry) error { return nil }}
		require.NoError(s.env.t, envfile.Prepare(systemd.Root(s.root), "/etc/understudy/"+kind+".env", acceptAll, io.Discard))
	}
}

func unitKind(unit string) string {
	return strings.TrimSuffix(strings.TrimPrefix(unit, "understudy-"), ".service")
}

// daemon returns a function that runs unit with its current configuration.
func (s *setupMachine) daemon(unit string) func(context.Context) error {
	kind := unitKind(unit)
	env := map[string]string{}
	for _, v := range regexp.MustCompile(`(?m)^UNDERSTUDY_(\w+)=(.*)`).FindAllStringSubmatch(s.read("etc/understudy/"+kind+".env"), -1) {
		env[v[1]] = v[2]
	}
	common := func(o *daemon.Options) {
		o.Name, o.Listen, o.SecretFile = cmp.Or(env["NAME"], o.Name), env["LISTEN"], filepath.Join(s.root, env["SECRET_FILE"])
		if env["SECRET_FILE"] == "" {
			o.SecretFile, o.Insecure = "", true
		}
		o.Advertise = env["ADVERTISE"]
		o.Data, o.Log = filepath.Join(s.root, "var/lib/understudy", kind), s.env.logs.Logger()
		o.Network = daemon.Network{Listen: s.Listen, Dial: framework.WithoutClosingAlerts(s.Dial), Preresolve: func(string) {}}
	}
	switch kind {
	case "monitor":
		o := monitor.DefaultOptions()
		common(&o.Options)
		o.MovedFrom = env["MOVED_FROM"]
		o.Hook.URL = env["WEBHOOK"]
		if env["PEERS"] != "" {
			o.Peers, _ = monitor.ParsePeers(env["PEERS"])
		}
		if env["BUCKET_KEY_FILE"] != "" {
			o.Bucket = monitor.Bucket{KeyFile: filepath.Join(s.root, env["BUCKET_KEY_FILE"]), RootCAs: s.env.store.roots}
		}
		return func(ctx context.Context) error { return monitor.Run(ctx, o) }
	case "node":
		o := appnode.DefaultOptions()
		common(&o.Options)
		o.Monitors, o.Async, o.Fsync = strings.Split(env["MONITORS"], ","), env["ASYNC"] == "true", false
		o.SegmentBytes = framework.SegmentBytes
		o.Supervisor.BootID = systemd.Root(s.root).BootID()
		o.InstalledProxies = func() map[proxyunit.Instance]proxyunit.Proxy { return proxyunit.Installed(systemd.Root(s.root)) }
		o.DialProxy = proxyMachine{s}.Dial
		o.Memory, _ = flags.ParseSize(env["MEMORY"]) // 0 if unset
		return func(ctx context.Context) error { return appnode.Run(ctx, o) }
	}
	return func(ctx context.Context) error {
		<-ctx.Done()
		return nil
	}
}

func (s *setupMachine) powerOff() {
	if s.processes != nil {
		s.env.net.PowerOff(s.ip)
	}
	for _, p := range s.processes {
		_ = p.Stop() // The exit error of a crash is irrelevant.
	}
	s.processes = nil
}

func (s *setupMachine) write(name, text string) {
	file := filepath.Join(s.root, name)
	require.NoError(s.env.t, os.MkdirAll(filepath.Dir(file), 0o755))
	require.NoError(s.env.t, os.WriteFile(file, []byte(text), 0o640))
}

func (s *setupMachine) read(name string) string {
	text, _ := os.ReadFile(filepath.Join(s.root, name))
	return string(text)
}

// snapshot returns the files under etc and var, the translated settings, and the units that are running or enabled. It
// omits the contents of a running daemon's files, which may change at any time.
func (s *setupMachine) snapshot() map[string]string {
	all := map[string]string{}
	for _, dir := range []string{"etc", "var", "run/understudy-settings"} {
		_ = fs.WalkDir(os.DirFS(s.root), dir, func(name string, e fs.DirEntry, err error) error {
			if err != nil || e.IsDir() {
				return nil
			}

			kind, _, _ := strings.Cut(strings.TrimPrefix(name, "var/lib/understudy/"), "/")
			all[name] = "in use"
			if !s.processes["understudy-"+kind+".service"].Running() {
				all[name] = s.read(name)
			}
			return nil
		})
	}
	for unit, enabled := range s.enabled {
		if enabled || s.processes[unit].Running() {
			all[unit] = "on"
		}
	}
	return all
}

func (s *setupMachine) init(o setup.Options, token setup.Token) (string, error) {
	ctx, cancel := context.WithTimeout(s.env.t.Context(), setup.DefaultTimeout)
	defer cancel()
	var out strings.Builder
	err := setup.Init(ctx, s, o, token, &out)
	s.env.t.Logf("%s# init: %v\n%s", s.name, err, &out)
	return out.String(), err
}

func (s *setupMachine) join(o setup.Options, token setup.Token) (string, error) {
	ctx, cancel := context.WithTimeout(s.env.t.Context(), setup.DefaultTimeout)
	defer cancel()
	var out strings.Builder
	err := setup.Join(ctx, s, o, token, &out)
	s.env.t.Logf("%s# join: %v\n%s", s.name, err, &out)
	return out.String(), err
}

func (s *setupMachine) mustInit(o setup.Options, token setup.Token) string {
	s.env.t.Helper()
	out, err := s.init(o, token)
	require.NoError(s.env.t, err)
	return out
}

func (s *setupMachine) mustJoin(o setup.Options, token setup.Token) string {
	s.env.t.Helper()
	out, err := s.join(o, token)
	require.NoError(s.env.t, err)
	return out
}

// requireRejected asserts that command fails with an error containing wantErr, and leaves the machine unchanged.
func (s *setupMachine) requireRejected(command func(setup.Options, setup.Token) (string, error), o setup.Options, token setup.Token, wantErr string) {
	s.env.t.Helper()
	before := s.snapshot()
	_, err := command(o, token)
	require.ErrorContains(s.env.t, err, wantErr)
	require.Equal(s.env.t, before, s.snapshot())
}

func (s *setupMachine) token() setup.Token {
	token, err := setup.CurrentToken(s.env.t.Context(), s)
	require.NoError(s.env.t, err)
	return token
}

// call sends a request to the machine's own monitor, or else to its node, using the machine's configuration.
func (s *setupMachine) call(method, path string, message, out any) error {
	found, err := setup.LoadAccess(s.root)
	require.NoError(s.env.t, err)
	return s.callWith(found, method, path, message, out)
}

// callMonitor sends an admin request to the first monitor in the machine's configuration.
func (s *setupMachine) callMonitor(method, path string, message any) error {
	found, err := setup.LoadAccess(s.root)
	require.NoError(s.env.t, err)
	found.Node = ""
	return s.callWith(found, method, path, message, nil)
}

func (s *setupMachine) callWith(found setup.Access, method, path string, message, out any) error {
	keys, err := secure.Open(secure.Options{SecretFile: found.SecretFile, Self: access.Peer{Role: access.RoleClient, Name: "root"}, Dial: s.Dial})
	require.NoError(s.env.t, err)
	c := &http.Client{Transport: &http.Transport{DialContext: keys.Dial, DisableKeepAlives: true}}
	return httpx.Call(s.env.t.Context(), c, method, cmp.Or(found.Node, found.Monitors[0]), path, message, out)
}

func (s *setupMachine) status() (status wire.Cluster) {
	require.NoError(s.env.t, s.call(http.MethodGet, wire.PathClusterStatus, nil, &status))
	return status
}

// requireHealthy asserts that both nodes are in sync and that the key written by [setupEnv.threeMachines] exists.
func (s *setupMachine) requireHealthy() {
	s.env.t.Helper()
	require.Equal(s.env.t, []string{"one", "two"}, s.status().Maps[0].InSync)
	var value int
	require.NoError(s.env.t, s.call(http.MethodGet, "/v1/kv/k", nil, &value))
	require.Equal(s.env.t, 1, value)
}
