package operations

import (
	"net/http"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/setup"
	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// maxClientPause bounds how long a client takes to follow a failover, or to find its cluster after a restart.
const maxClientPause = 3 * time.Second

// Both data machines are replaced at new addresses, and nobody refreshes the login.
func TestReplacement_ClientsOutliveTheirLoginAddresses(t *testing.T) {
	t.Parallel()
	t.Run("bucket", func(t *testing.T) {
		withBucketSetupEnv(t, func(t *testing.T, _ *setupEnv, one, two *setupMachine, o setup.Options) {
			one.pairWith(two, o)
			replaceMachinesUnderClients(t, one, two)
		})
	})
	t.Run("third machine", func(t *testing.T) {
		testsize.FullOnly(t)
		withSetupEnv(t, func(t *testing.T, s *setupEnv) {
			_, one, two, _ := s.threeMachines()
			replaceMachinesUnderClients(t, one, two)
		})
	})
}

func replaceMachinesUnderClients(t *testing.T, primary, standby *setupMachine) {
	env := primary.env
	login := primary.addApplication("shop")

	library, err := understudy.Open(understudy.Options{LoginFile: login, Dial: framework.WithoutClosingAlerts(env.net.Host(framework.LibraryHost).Dial)})
	require.NoError(t, err)
	defer library.Close()

	clients := framework.Clients{Cluster: &framework.Cluster{T: t, Net: env.net, Logs: env.logs}}
	stateDir := t.TempDir()
	startProxy := func() framework.LocalProxy {
		return clients.StartProxy(login, "shop", func(o *proxy.Options) { o.StateDir = stateDir })
	}
	running := startProxy()

	writes := 0
	requireServed := func(when string) {
		start := time.Now()
		writes++
		require.Equal(t, strconv.Itoa(writes), running.Redis().Do("INCR", "writes"), when)
		_, err := library.Put(t.Context(), "k", nil)
		require.NoError(t, err, when)
		require.Less(t, time.Since(start), maxClientPause, when)
		t.Logf("%s: served in %s", when, time.Since(start))
	}
	requireServed("at the start")

	for i, ip := range []string{"10.0.0.11", "10.0.0.12", "10.0.0.13", "10.0.0.14"} {
		primary.powerOff()
		requireServed("after a power loss")

		time.Sleep(3 * time.Second)
		replacement := env.add(primary.name, ip)
		replacement.mustJoin(setup.Options{Replace: true}, standby.token())
		primary, standby = standby, replacement

		if i >= 2 {
			require.NoError(t, running.Process.Stop())
			running = startProxy()
			requireServed("after a restart")
		}
	}
}

// addApplication creates a map and a user of the same name, and returns the path of a login file with the current
// addresses.
func (s *setupMachine) addApplication(name string) string {
	t := s.env.t
	found, err := setup.LoadAccess(s.root)
	require.NoError(t, err)
	found.Node = ""

	var user wire.UserResponse
	request := wire.UserRequest{Name: name, Permission: protocol.PermWrite, Map: name}
	require.NoError(t, s.callWith(found, http.MethodPost, wire.PathMaps, map[string]string{"name": name}, nil))
	require.NoError(t, s.callWith(found, http.MethodPost, wire.PathUsers, request, &user))

	authorities, err := secure.ReadFile(found.SecretFile)
	require.NoError(t, err)
	file := secure.LoginFile{
		User: name, Password: user.Password, Map: name, Monitors: s.token().Monitors, Authority: authorities[0].PEM(),
	}
	for _, node := range s.status().Nodes {
		file.Nodes = append(file.Nodes, node.Address)
	}

	s.write("login", string(file.Text()))
	return filepath.Join(s.root, "login")
}
