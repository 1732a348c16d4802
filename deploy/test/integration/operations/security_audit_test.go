package operations

import (
	"context"
	"fmt"
	"net"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// auditLine is the filter documented in docs/security.md#audit-log.
var auditLine = regexp.MustCompile(`^\S+ WRN [a-z ]+ audit=`)

// auditTrail returns a function that asserts that exactly one audit line was logged since its previous call, and that
// the line matches pattern.
func auditTrail(c *framework.Cluster, log *framework.LogBuffer) func(pattern string) {
	seen := len(log.Matching(auditLine))
	return func(pattern string) {
		c.T.Helper()
		lines := log.Matching(auditLine)[seen:]
		seen += len(lines)
		require.Len(c.T, lines, 1, pattern)
		require.Regexp(c.T, pattern, lines[0])
	}
}

var deleteAll = kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, End: kv.NoEnd}}}

func TestAudit_LogsEachEventOnceInEveryProtocol(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithLogs(t, framework.Options{Nodes: 2, Monitors: 3, Secret: true}, func(c *framework.Cluster, log *framework.LogBuffer) {
		t := c.T
		c.StartAll()
		adminUser := c.Admin.AddUser(wire.UserRequest{Name: "boss", Permission: "admin"})
		expect := auditTrail(c, log)
		eve := c.Admin.AddUser(wire.UserRequest{Name: "eve", Permission: "read"})
		expect(`audit=admin user=root action="POST /v1/users" .*object=eve params=.*"permission":"read"`)
		time.Sleep(time.Second)
		auditEntry := func(kind string, l framework.Login) string {
			return fmt.Sprintf(`audit=%s user=%s .*address=%s:`, kind, l.Name, l.Name)
		}
		wrong := eve
		wrong.Password = "eve.guess"

		for _, addr := range []string{framework.MonitorAt(c.Monitors.Followers()[0]), framework.NodeAt("app1"), framework.NodeAt("app2")} {
			adminUser.Request("DELETE", addr+"/v1/kv?prefix=a/&yes=a/", "")
			expect(auditEntry("bulk_delete", adminUser) + `.*object="map default, prefix \\"a/\\""`)
			adminUser.Request("POST", addr+"/v3/kv/txn", `{"success":[{"request_delete_range":{"key":"YQ==","range_end":"bQ=="}}]}`)
			expect(auditEntry("bulk_delete", adminUser))
			adminUser.Request("PUT", addr+"/v1/nodes/app1/maintenance", `{"on":false}`)
			expect(auditEntry("admin(_failed)?", adminUser) + ".*object=app1")
			eve.Request("PUT", addr+"/v1/kv/a%0Aforged", "x")
			expect(auditEntry("denied", eve) + `.*object="/v1/kv/a\\nforged"`)
			eve.Request("POST", addr+"/v3/kv/put", `{"key":"YQ=="}`)
			expect(auditEntry("denied", eve))
			wrong.Request("GET", addr+"/primary", "")
			expect(auditEntry("login_failed", eve))
		}

		for l, kind := range map[framework.Login]string{adminUser: "bulk_delete", eve: "denied"} {
			lib, err := understudy.Open(understudy.Options{
				Monitors: []string{framework.NodeAt("app1")}, Dial: c.Net.Host(l.Name).Dial, User: l.Name, Password: l.Password, CAFile: c.CAFile(),
			})
			require.NoError(t, err)
			_, _ = lib.Txn(t.Context(), deleteAll)
			lib.Close()
			expect(auditEntry(kind, l))
		}

		for l, kind := range map[framework.Login]string{adminUser: "bulk_delete", eve: "denied", wrong: "login_failed"} {
			tls, err := secure.NewLogin(secure.Credentials{User: l.Name, CAFile: c.CAFile()}, c.Net.Host(l.Name).Dial, zerolog.Nop())
			require.NoError(t, err)
			conn, err := grpc.NewClient("passthrough:///"+framework.MonitorAddress, grpc.WithTransportCredentials(insecure.NewCredentials()),
				grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) { return tls.Dial(ctx, "tcp", addr) }))
			require.NoError(t, err)
			ctx := metadata.AppendToOutgoingContext(t.Context(), "token", l.Password)
			_, _ = pb.NewKVClient(conn).DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("m")})
			expect(auditEntry(kind, l))
			_, _ = pb.NewAuthClient(conn).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: l.Password, Password: l.Name})
			expect(`audit=login_failed user= `)
			require.NoError(t, conn.Close())
		}

		for range 3 * logs.Burst {
			eve.Request("GET", framework.MonitorAddress+"/v1/backup/maps/"+strings.Repeat("x", 12_000), "")
			adminUser.Request("DELETE", framework.MonitorAddress+"/v1/kv?prefix=many/&yes=many/", "")
		}
		time.Sleep(logs.Period + time.Second)
		require.Equal(t, 3*logs.Burst, log.Count("many/"))
		require.Less(t, log.Count("xxxx"), 2*logs.Burst+1)
		require.NotEmpty(t, log.Matching(regexp.MustCompile(`similar lines dropped audit=admin_failed user=eve dropped=\d+`)))
		require.Zero(t, log.Count(strings.Repeat("x", 1025)))
		for _, l := range []framework.Login{adminUser, eve, wrong} {
			require.Zero(t, log.Count(l.Password))
		}
	})
}

// Without TLS, a forwarding process has no certificate to distinguish it from a client.
func TestAudit_LogsDeletionOnceWithoutEncryption(t *testing.T) {
	t.Parallel()
	framework.WithLogs(t, framework.Options{Nodes: 2}, func(c *framework.Cluster, log *framework.LogBuffer) {
		c.StartAll()
		expect := auditTrail(c, log)
		c.HTTP.Send("DELETE", framework.MonitorAddress+"/v1/kv?prefix=a/&yes=a/", "")
		expect("audit=bulk_delete user=root ")
		lib := c.Clients.Library()
		defer lib.Close()
		_, err := lib.Txn(c.T.Context(), deleteAll)
		require.NoError(c.T, err)
		expect("audit=bulk_delete user=root .*address=" + framework.LibraryHost)
	})
}
