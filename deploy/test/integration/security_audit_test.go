package integration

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
func auditTrail(c *cluster, log *logBuffer) func(pattern string) {
	seen := len(log.matching(auditLine))
	return func(pattern string) {
		c.t.Helper()
		lines := log.matching(auditLine)[seen:]
		seen += len(lines)
		require.Len(c.t, lines, 1, pattern)
		require.Regexp(c.t, pattern, lines[0])
	}
}

var deleteAll = kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, End: kv.NoEnd}}}

func TestAudit_LogsEachEventOnceInEveryProtocol(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withLogs(t, clusterOptions{nodes: 2, monitors: 3, secret: true}, func(c *cluster, log *logBuffer) {
		t := c.t
		c.startAll()
		adminUser := c.addUser(wire.UserRequest{Name: "boss", Permission: "admin"})
		expect := auditTrail(c, log)
		eve := c.addUser(wire.UserRequest{Name: "eve", Permission: "read"})
		expect(`audit=admin user=root action="POST /v1/users" .*object=eve params=.*"permission":"read"`)
		time.Sleep(time.Second)
		auditEntry := func(kind string, l login) string {
			return fmt.Sprintf(`audit=%s user=%s .*address=%s:`, kind, l.name, l.name)
		}
		wrong := eve
		wrong.password = "eve.guess"

		for _, addr := range []string{monitorAt(c.followers()[0]), address("app1"), address("app2")} {
			adminUser.request("DELETE", addr+"/v1/kv?prefix=a/&yes=a/", "")
			expect(auditEntry("bulk_delete", adminUser) + `.*object="map default, prefix \\"a/\\""`)
			adminUser.request("POST", addr+"/v3/kv/txn", `{"success":[{"request_delete_range":{"key":"YQ==","range_end":"eA=="}}]}`)
			expect(auditEntry("bulk_delete", adminUser))
			adminUser.request("PUT", addr+"/v1/nodes/app1/maintenance", `{"on":false}`)
			expect(auditEntry("admin(_failed)?", adminUser) + ".*object=app1")
			eve.request("PUT", addr+"/v1/kv/a%0Aforged", "x")
			expect(auditEntry("denied", eve) + `.*object="/v1/kv/a\\nforged"`)
			eve.request("POST", addr+"/v3/kv/put", `{"key":"YQ=="}`)
			expect(auditEntry("denied", eve))
			wrong.request("GET", addr+"/primary", "")
			expect(auditEntry("login_failed", eve))
		}

		for l, kind := range map[login]string{adminUser: "bulk_delete", eve: "denied"} {
			lib, err := understudy.Open(understudy.Options{
				Monitors: []string{address("app1")}, Dial: c.net.Host(l.name).Dial, User: l.name, Password: l.password, CAFile: c.caFile(),
			})
			require.NoError(t, err)
			_, _ = lib.Txn(t.Context(), deleteAll)
			lib.Close()
			expect(auditEntry(kind, l))
		}

		for l, kind := range map[login]string{adminUser: "bulk_delete", eve: "denied", wrong: "login_failed"} {
			tls, err := secure.NewLogin(secure.Credentials{User: l.name, CAFile: c.caFile()}, c.net.Host(l.name).Dial, zerolog.Nop())
			require.NoError(t, err)
			conn, err := grpc.NewClient("passthrough:///"+monitorAddress, grpc.WithTransportCredentials(insecure.NewCredentials()),
				grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) { return tls.Dial(ctx, "tcp", addr) }))
			require.NoError(t, err)
			ctx := metadata.AppendToOutgoingContext(t.Context(), "token", l.password)
			_, _ = pb.NewKVClient(conn).DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("x")})
			expect(auditEntry(kind, l))
			_, _ = pb.NewAuthClient(conn).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: l.password, Password: l.name})
			expect(`audit=login_failed user= `)
			require.NoError(t, conn.Close())
		}

		for range 3 * logs.Burst {
			eve.request("GET", monitorAddress+"/v1/backup/maps/"+strings.Repeat("x", 12_000), "")
			adminUser.request("DELETE", monitorAddress+"/v1/kv?prefix=many/&yes=many/", "")
		}
		time.Sleep(logs.Period + time.Second)
		require.Equal(t, 3*logs.Burst, log.count("many/"))
		require.Less(t, log.count("xxxx"), 2*logs.Burst+1)
		require.NotEmpty(t, log.matching(regexp.MustCompile(`similar lines dropped audit=admin_failed user=eve dropped=\d+`)))
		require.Zero(t, log.count(strings.Repeat("x", 1025)))
		for _, l := range []login{adminUser, eve, wrong} {
			require.Zero(t, log.count(l.password))
		}
	})
}

// Without TLS, a forwarding process has no certificate to distinguish it from a client.
func TestAudit_LogsDeletionOnceWithoutEncryption(t *testing.T) {
	t.Parallel()
	withLogs(t, clusterOptions{nodes: 2}, func(c *cluster, log *logBuffer) {
		c.startAll()
		expect := auditTrail(c, log)
		c.http.send("DELETE", monitorAddress+"/v1/kv?prefix=a/&yes=a/", "")
		expect("audit=bulk_delete user=root ")
		lib := c.library()
		defer lib.Close()
		_, err := lib.Txn(c.t.Context(), deleteAll)
		require.NoError(c.t, err)
		expect("audit=bulk_delete user=root .*address=" + libraryHost)
	})
}
