package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
)

func TestRelayMutants(t *testing.T) {
	const proxy = "./client/proxy"
	caughtBy(t, proxy, "TestRelay_",
		mutant.One("the socket serves no HTTP", proxy+"/proxy.go",
			"p.serveRelay(servers, *sockets.Relay, sockets.settings)", "p.serveClients(servers, *sockets.Relay)"),
		mutant.One("it checks the password", proxy+"/relay_socket.go", "len(s.Passwords) > 0,", "false,"),
		mutant.One("the proxy learns that a client has left", "client/relay/relay.go", "closeWrite(proxy)", ""))
}
