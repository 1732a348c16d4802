package admin

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// NewLoginFile returns a login file without a user for the cluster that status describes. authority holds the CA
// certificates in PEM format.
func NewLoginFile(status wire.Cluster, authority []byte) (secure.LoginFile, error) {
	f := loginAddresses(status)
	f.Authority = authority
	return f, checkCA(&f, status)
}

// loginAddresses returns a login file with the cluster's addresses. Asynchronous standbys are omitted unless they are a
// primary, because a client could stick to one and route its requests over the slow link and back.
func loginAddresses(status wire.Cluster) (f secure.LoginFile) {
	for _, m := range status.MonitorProcesses() {
		f.Monitors = append(f.Monitors, m.Address)
	}

	for _, n := range status.Nodes {
		isPrimary := slices.ContainsFunc(status.Maps, func(m wire.MapStatus) bool { return m.Primary == n.Name })
		if (n.Removed || n.Async) && !isPrimary {
			continue
		}
		f.Nodes = append(f.Nodes, n.Address)
	}
	return f
}

// checkCA rejects a file that could not verify every process, now or after a secret rotation.
func checkCA(f *secure.LoginFile, status wire.Cluster) error {
	if status.Cluster == "" || len(status.Monitors) == 0 {
		return problem.Errorf(problem.NoLeader, "%s", cmp.Or(status.NotJoinedReason, wire.NoClusterState))
	}

	encrypted := false
	for name, e := range status.EncryptionStatuses {
		if e == nil {
			continue
		}
		encrypted = true
		if slices.ContainsFunc(e.SecretIDs, func(id string) bool { return !f.HasSecret(id) }) {
			return fmt.Errorf("the login file requires the CA of every secret that %s uses: "+
				"run this command on that machine with its --secret-file", name)
		}
	}
	if !encrypted {
		return fmt.Errorf("this cluster is unencrypted and requires no login "+
			"(/usr/share/understudy/docs/security.md#encryption): "+
			"configure applications with the addresses %s", strings.Join(f.Addresses(), ","))
	}
	return nil
}
