package proxy

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/disk"
)

// homeMachineName is the name of a [homeMachineFile] in the state directory.
const homeMachineName = "home-machine.json"

// homeMachineFile records the machine on which the proxy last found its own node. A clone inherits the file, so if it has
// been given a machine ID of its own, it can recognize itself while that node is down. No fault of the file stops the proxy.
type homeMachineFile struct {
	path      string // empty if the proxy has no state directory or no machine ID
	user      string
	machineID string
	log       zerolog.Logger
}

// homeMachine is the content of a [homeMachineFile].
type homeMachine struct {
	User      string `json:"user"` // The file is void for any other login, such as one that the clone has been given since.
	Node      string `json:"node"` // empty if the user belongs to no node on that machine
	MachineID string `json:"machine_id"`
}

func newHomeMachineFile(o Options) homeMachineFile {
	if o.StateDir == "" || o.Supervisor.MachineID == "" {
		return homeMachineFile{}
	}

	user, _, _ := (&http.Request{Header: http.Header{"Authorization": {o.Login.Authorization()}}}).BasicAuth()
	path := filepath.Join(o.StateDir, homeMachineName)
	return homeMachineFile{path: path, user: user, machineID: o.Supervisor.MachineID, log: o.Log}
}

// nodeLeftBehind returns the login's node if that ran on another machine than this one, and otherwise "".
func (f homeMachineFile) nodeLeftBehind() string {
	if saved := f.load(); saved.User == f.user && saved.MachineID != f.machineID {
		return saved.Node
	}
	return ""
}

func (f homeMachineFile) load() (saved homeMachine) {
	data, err := os.ReadFile(f.path)
	if err != nil || json.Unmarshal(data, &saved) != nil {
		return homeMachine{}
	}
	return saved
}

// save records this machine, and logs a failure.
func (f homeMachineFile) save(node string) {
	current := homeMachine{User: f.user, Node: node, MachineID: f.machineID}
	if f.path == "" || current == f.load() {
		return
	}

	data, _ := json.Marshal(current) // Strings always encode.
	if err := disk.WriteFile(disk.OS(), "save home machine", f.path, data); err != nil {
		f.log.Warn().Err(err).Msg("failed to save the machine's ID")
	}
}
