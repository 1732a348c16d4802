package proxy

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/transport/clusterclient"
)

// knownNodesName is the name of a [knownNodesFile] in the state directory.
const knownNodesName = "known-nodes.json"

// knownNodesFile keeps the nodes' addresses for the proxy's next start, by which time every machine in its login may have
// been replaced. They are only hints that TLS verifies, so no fault of the file stops the proxy.
type knownNodesFile struct {
	path  string
	login clusterclient.Login
	log   zerolog.Logger
}

// knownNodes is the content of a [knownNodesFile].
type knownNodes struct {
	// Login holds the login's addresses at the time of writing. If they have changed, Nodes is void: the operator may have
	// restored the cluster elsewhere with the same secret, and TLS cannot tell the old machines from the new.
	Login []string `json:"login"`
	Nodes []string `json:"nodes"`
}

func newKnownNodesFile(o Options) knownNodesFile {
	return knownNodesFile{path: filepath.Join(o.StateDir, knownNodesName), login: o.Login, log: o.Log}
}

// load returns the saved addresses, or nil if the file is missing, corrupt or void.
func (f knownNodesFile) load() []string {
	data, err := os.ReadFile(f.path)
	if err != nil {
		return nil
	}

	var saved knownNodes
	if json.Unmarshal(data, &saved) != nil || !slices.Equal(saved.Login, f.login.Addresses()) {
		return nil
	}
	return slices.DeleteFunc(saved.Nodes, func(address string) bool { return protocol.CheckAddress(address) != nil })
}

// save replaces the file atomically, and logs a failure.
func (f knownNodesFile) save(nodes []string) {
	data, _ := json.Marshal(knownNodes{Login: f.login.Addresses(), Nodes: nodes}) // Strings always encode.
	if err := disk.WriteFile(disk.OS(), "save known nodes", f.path, data); err != nil {
		f.log.Warn().Err(err).Msg("failed to save the nodes' addresses")
	}
}
