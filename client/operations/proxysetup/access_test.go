package proxysetup

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/setup"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/proxyunit"
)

func TestMachineUser_IsValidAndUnique(t *testing.T) {
	h := newProxyHost(t)
	long := strings.Repeat("n", 62)
	users := map[string]bool{}
	for _, length := range []int{59, 60, 61, 63} { // With ".m1", 60 is the longest name that fits.
		for _, node := range []string{"", "m1", long + "1", long + "2"} {
			h.write("/etc/understudy/node.env", "UNDERSTUDY_NAME="+node+"\n")
			member, err := setup.ReadMembership(h)
			require.NoError(t, err)
			p := session{
				member: member,
				Name:   strings.Repeat("a", length),
			}

			require.NoError(t, protocol.CheckUserName(p.machineUser()))
			users[p.machineUser()] = true
		}
	}
	require.Len(t, users, 16)
}

func TestInstallProxy_RejectsUnusableName(t *testing.T) {
	h := newProxyHost(t)
	h.options.Login = nil
	h.options.Name = "shop"
	h.fails("run understudy join first")

	h.options.Password = sharedPassword
	h.write(proxyunit.StateRoot+"shop/local-password", strings.Repeat("an-earlier-password\n", 204))
	h.fails("remove the unused passwords")

	h.options.Flags = map[string]string{"no-password": "true"}
	h.fails("omit --local-password-file")
	require.NoDirExists(t, h.root+"/etc")

	h.write(proxyunit.ConfigRoot+"shop/login", "corrupt")
	h.fails("repair the file")
}
