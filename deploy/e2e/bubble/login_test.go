package bubble

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/secure"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/wire"
)

// A user's program counts and watches while its password and the cluster's secret are replaced. So does a
// program with the secret. The failover at the end makes both connect anew, without their files.
func TestLibraryFollowsItsFiles(t *testing.T) {
	inBubble(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.plainLinks()
		write := func(file, text string) { require.NoError(t, os.WriteFile(file, []byte(text), 0o600)) }
		password, ca := filepath.Join(c.dir, "password"), c.caFile()
		write(password, c.addUser(wire.UserOrder{Name: "shop", Can: protocol.MayWrite}).password)
		user, err := understudy.Open(understudy.Options{
			Monitors: []string{monitorAddress}, Dial: c.net.Host("shop").Dial, User: "shop", PasswordFile: password, CAFile: ca,
		})
		require.NoError(t, err)
		defer user.Close()
		root := c.library()
		defer root.Close()
		c.createMap("orders")
		orders, err := root.Map(t.Context(), "orders")
		require.NoError(t, err)
		counting := []*counters{c.count(user, 2), c.count(orders, 1)}

		const path = wire.PathUsers + "/shop" + wire.PathPassword
		for range 3 {
			time.Sleep(100 * time.Millisecond)
			var changed wire.UserChanged
			require.NoError(t, json.Unmarshal(c.order(http.MethodPost, path, "").body, &changed))
			write(password, changed.Password+"\n")
			require.Empty(t, c.order(http.MethodDelete, path, "").code(), "at once")
		}

		next := secure.NewLine()
		for _, lines := range [][]string{{c.secret, next}, {next}} {
			for _, name := range append(c.hosts(), libraryHost, "ca") {
				c.setSecret(name, lines...)
			}
			authorities, err := secure.ReadFile(c.secretFile("ca"))
			require.NoError(t, err)
			if len(authorities) == 2 {
				write(ca, string(authorities[0].PEM())+string(authorities[1].PEM()))
			}
			time.Sleep(3 * time.Second)
		}

		write(password, "shop.half")
		write(ca, "")
		require.NoError(t, os.Remove(c.secretFile(libraryHost)))
		for range 2 {
			primary, _ := c.roles()
			c.crash(primary)
			time.Sleep(500 * time.Millisecond)
			c.start(primary)
			c.waitMaps("both copies are in sync", whole)
		}
		for _, k := range counting {
			k.stop()
		}
	})
}
